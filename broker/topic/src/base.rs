//! What all rooms of a topic stand on.

use std::sync::OnceLock;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{MlError, Quorums};
use magnetar_proto::ids::Position;

use super::compaction::Compaction;
use super::converter::Converter;
use super::delivery::{Entries, Source, TailCache};
use super::error::TopicError;
use super::event::Events;
use super::index::Index;
use super::log::Log;
use super::opening::TopicEnv;
use super::request::Name;
use super::subscription::Context;
use super::upkeep::Ages;
use crate::dispatch::Limits;
use crate::policies::TopicPolicies;

pub(super) struct Base {
    pub(super) name: Name,
    pub(super) partition: Option<i32>,
    pub(super) env: TopicEnv,
    pub(super) policies: TopicPolicies,
    /// The broker's, where no policy names others.
    pub(super) quorums: Quorums,
    pub(super) log: Log,
    /// `None`: no client has read or written by index yet.
    pub(super) index: Option<Box<Index>>,
    /// The newest entries.
    pub(super) cache: TailCache,
    /// Created on first use; see [`Self::converter`].
    pub(super) converter: OnceLock<Converter>,
    /// When entries were stored.
    pub(super) ages: Ages,
    /// For the tasks beside this one.
    pub(super) events: Events,
    pub(super) due: Due,
    /// Nothing can be published any more.
    pub(super) terminated: bool,
    /// From here to its end a terminated topic has only chunks of messages whose last chunk never came.
    pub(super) cut_off: Option<Position>,
    /// Why the topic must end itself; its producers and consumers come back to a fresh one.
    pub(super) failed: Option<String>,
    /// Lets a test keep [`Self::readable_up_to`] behind the end of the log.
    #[cfg(test)]
    pub(super) readable_max: Option<Position>,
}

/// What one room leaves for another to do once the current event is over.
#[derive(Default)]
pub(super) struct Due {
    /// A durable mark-delete moved, or a cursor went: ledgers may have become free.
    pub(super) trim: bool,
    /// Entries were acknowledged or added: the cache may let go of some.
    pub(super) release: bool,
    /// A subscription was made, or moved back: what it has to come may be old.
    pub(super) look: bool,
}

impl Base {
    pub(super) fn now(&self) -> Duration {
        self.env.environment.clock.now()
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.env.environment.clock.unix_ms()
    }

    pub(super) fn converter(&self) -> &Converter {
        self.converter.get_or_init(|| self.env.read_budget.converters().for_topic(&self.name))
    }

    /// Clients that read by index.
    pub(super) fn index_readers(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.readers())
    }

    /// Returns the last entry that readers may see, or `None` if there is none. Delivery, acknowledgement, skipping, browsing and
    /// compaction stop here. Retention, recovery and storage statistics use the end of the log, [`Log::last_confirmed`].
    pub(super) fn readable_up_to(&self) -> Option<Position> {
        let last = self.log.last_confirmed();
        #[cfg(test)]
        let last = last.map(|last| self.readable_max.map_or(last, |max| last.min(max)));
        last
    }

    /// Returns whether readers may see the entry at this position, if there is one.
    pub(super) fn is_readable(&self, position: Position) -> bool {
        Some(position) <= self.readable_up_to()
    }

    /// Ends the topic after the current event.
    pub(super) fn fail(&mut self, reason: &str) {
        self.failed.get_or_insert_with(|| reason.to_owned());
    }

    /// Makes sure that no other broker has taken the topic over, and ends it if one has.
    pub(super) async fn check_owner(&mut self) -> Result<(), TopicError> {
        match self.log.stored_mut()?.check_owner().await {
            Ok(()) => Ok(()),
            Err(error @ MlError::Metadata(_)) => Err(TopicError::Metadata(error.to_string())),
            Err(error) => {
                self.fail(&error.to_string());
                Err(TopicError::NotReady(error.to_string()))
            }
        }
    }

    /// The broker's limits, with what the policies say in front.
    pub(super) fn dispatch_limits(&self) -> Limits {
        let (limits, policies) = (self.env.limits.dispatch, &self.policies);
        Limits {
            unacked_per_consumer: policies.unacked_per_consumer.unwrap_or(limits.unacked_per_consumer),
            unacked_per_subscription: policies
                .unacked_per_subscription
                .unwrap_or(limits.unacked_per_subscription),
            ..limits
        }
    }

    /// What subscriptions borrow while they work.
    pub(super) fn context(&self, compaction: Option<&Compaction>) -> Context<'_> {
        let source = |reader, up_to| Source {
            reader,
            done: self.events.clone(),
            up_to,
            bytes_max: self.env.limits.read_ahead_bytes,
        };
        let entries = || match &self.log {
            Log::Stored(ml) => Entries::Topic(ml.reader()),
            Log::Nothing(_) => Entries::Nothing,
        };
        let compacted = compaction.and_then(Compaction::compacted);
        Context {
            source: self.readable_up_to().map(|up_to| source(entries(), up_to)),
            compacted: compacted
                .map(|compacted| source(Entries::Compacted(compacted.clone()), compacted.horizon())),
            topic: self,
            now: self.now(),
            now_ms: self.now_ms(),
        }
    }
}
