//! Moves a message that exceeded its redelivery limit to a dead-letter topic, and then acknowledges it.
//!
//! The dispatcher counts the redelivery requests for each entry. Dispatch passes an entry over the limit to
//! the state machine [`DeadLetterQueue`], and a background task stores it in the dead-letter topic. The entry is
//! acknowledged only once it is durable there, so a crash in between leaves it in both topics, never in
//! neither. As in Pulsar, the counts are kept only in memory and restart when the topic is reloaded. A
//! consumer that disconnects does not raise the counts of the entries that it held.

mod drafting;
mod letter;
pub mod notes;
mod queue;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_broker_message::Entry;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;

pub(super) use drafting::Draft;
pub use letter::{DeadLetterError, Returned, returned, returned_within};
use queue::DeadLetter;
pub(super) use queue::DeadLetterQueue;

use super::Context;
use super::state::Subscription;
use crate::replication::is_replicator;
use crate::request::Name;

/// A writer that stores dead letters in their topics, whichever broker owns them.
pub trait DeadLetterWriter: Send + Sync + 'static {
    /// Stores an entry (its bytes from the checksum magic 0x0e01 on) in `topic`. Resolves once the entry is
    /// durable there and a subscription of that topic retains it. After an error the entry may or may not be
    /// stored. The future has its own timeout, which allows a few seconds more than the topic needs.
    fn store(&self, topic: TopicName, entry: Bytes) -> BoxFuture<'static, Result<(), String>>;
}

/// The result of an attempt to store an entry in the dead-letter topic.
pub(crate) struct DeadLetterDone {
    subscription: Name,
    token: u64,
    position: Position,
    result: Result<(), String>,
}

impl DeadLetterDone {
    pub(super) fn subscription(&self) -> &Name {
        &self.subscription
    }
}

/// The dead-letter decision about an entry that is about to be sent.
#[derive(PartialEq, Eq)]
pub(super) enum Verdict {
    Deliver,
    /// The entry is being moved to the dead-letter topic.
    DeadLettered,
    /// The entry must move to the dead-letter topic but has to wait, because too many writes are in progress
    /// or its dead letter is still being built.
    Waits,
}

impl Subscription {
    /// Returns the entry that a request to redeliver everything counts against on an Exclusive or Failover
    /// subscription. That is the first unacknowledged entry, because it blocks the others.
    pub(crate) fn redelivery_target(&mut self, cx: &Context<'_>) -> Vec<Position> {
        let first = self.first_position(cx.ledgers());
        self.dispatcher.acked_before(first);
        let delivered = first < self.read_position && !self.dead_letters.holds(first);
        delivered.then_some(first).into_iter().collect()
    }

    pub(crate) fn check_dead_letter(
        &mut self,
        entry: &Entry,
        tag: Option<u32>,
        ack_set: &[u64],
        cx: &Context<'_>,
    ) -> Verdict {
        let position = entry.position;
        if self.dead_letters.holds(position) {
            return Verdict::DeadLettered;
        }
        let redeliveries = self.dispatcher.redeliveries(position);
        if redeliveries == 0 || is_replicator(&self.name) || self.read_compacted || self.durability.is_none()
        {
            return Verdict::Deliver;
        }
        let limit = cx.topic.policies.dead_letters.of(&cx.topic.name, &self.name);
        let Some((max, target)) = limit.filter(|(max, _)| redeliveries > *max) else {
            return Verdict::Deliver;
        };
        if self.dead_letters.is_full() {
            // A waiting entry blocks all later ones. If dead-letter writes are failing, that could last
            // forever, so the entry is delivered instead.
            return if self.dead_letters.is_failing() { Verdict::Deliver } else { Verdict::Waits };
        }
        let reason = format!("given back {redeliveries} times; the policy allows {max} redeliveries");
        let Some(built) = self.draft_letter(entry, ack_set, &reason, cx) else { return Verdict::Waits };
        let entry = match built {
            Ok(entry) => entry,
            Err(error) => {
                // Deliver the original, because a consumer may still be able to process it. Acknowledging it
                // without a dead letter would lose it.
                tracing::warn!(topic = %cx.topic.name, %position, %error, "could not build the dead-letter message; the original is redelivered");
                return Verdict::Deliver;
            }
        };
        tracing::info!(topic = %cx.topic.name, subscription = %self.name, %position, %target, reason, "moving a message to the dead-letter topic");
        self.counters.dead_letters += 1;
        self.dispatcher.acked(position);
        let letter = DeadLetter { topic: target, entry, tag };
        self.dead_letters.begin(position, letter.clone());
        self.store_dead_letter(position, letter, cx);
        Verdict::DeadLettered
    }

    fn store_dead_letter(&self, position: Position, letter: DeadLetter, cx: &Context<'_>) {
        let store = cx.topic.env.dead_letters.store(letter.topic, letter.entry);
        let (done, subscription, token) =
            (cx.topic.events.clone(), self.name.clone(), self.dead_letters.token());
        tokio::spawn(async move {
            let result = store.await;
            if result.is_ok() {
                crash_points::reached(CrashPoint::DeadLetterStored).await;
            }
            // If the topic has closed meanwhile, its next owner finds the entry unacknowledged.
            done.send(DeadLetterDone { subscription, token, position, result });
        });
    }

    pub(crate) fn on_dead_letter_done(&mut self, done: DeadLetterDone, cx: &Context<'_>) {
        let position = done.position;
        if done.token != self.dead_letters.token() {
            return;
        }
        match done.result {
            Ok(()) => {
                self.dead_letters.stored(position);
                self.ack_entry(position, cx);
            }
            Err(error) => match self.dead_letters.abandon(position) {
                Some(letter) => self.take_back(vec![(position, letter)], cx.ledgers()),
                None if self.dead_letters.failed(position, &error, cx.now) => {
                    let topic = &cx.topic.name;
                    tracing::warn!(%topic, subscription = %self.name, %position, error, "could not store a message in the dead-letter topic; retrying with backoff");
                }
                None => {}
            },
        }
        self.due = true;
    }

    /// Retries the failed dead-letter writes whose backoff has ended.
    pub(crate) fn retry_dead_letters(&mut self, cx: &Context<'_>) {
        for (position, letter) in self.dead_letters.take_due(cx.now) {
            if self.cursor.is_acked(position) {
                self.dead_letters.stored(position);
            } else {
                self.store_dead_letter(position, letter, cx);
            }
        }
    }

    /// Handles a change of the dead-letter policy. Entries whose dead-letter write has failed are redelivered
    /// to the consumers, and their counts restart.
    pub(crate) fn recall_dead_letters(&mut self, ledgers: &LedgerList) {
        let recalled = self.dead_letters.recall();
        self.take_back(recalled, ledgers);
    }

    fn take_back(&mut self, recalled: Vec<(Position, DeadLetter)>, ledgers: &LedgerList) {
        if recalled.is_empty() {
            return;
        }
        if self.dispatcher.tracks_entries() {
            recalled.into_iter().for_each(|(position, letter)| self.dispatcher.replay(position, letter.tag));
        } else {
            self.rewind(ledgers);
        }
        self.due = true;
    }
}
