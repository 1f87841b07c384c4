//! Dead letters: a message that was given back too often is stored in another topic, then acknowledged.
//!
//! A dispatcher counts how often each entry was asked for again; dispatch hands an entry over the limit to
//! [`Departing`], a plain state machine, and a task stores it elsewhere. It is acknowledged only once it is durable
//! there: a crash in between leaves it in both topics, never in none. Counts live in memory, as Pulsar's do: a topic
//! that is loaded anew begins to count anew. A consumer that leaves is no verdict on what it held.

mod departing;
mod drafting;
mod letter;
pub mod notes;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_broker_message::Entry;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::ids::Position;

pub(super) use departing::Departing;
use departing::Letter;
pub(super) use drafting::Draft;
pub use letter::{Returned, returned, returned_within};

use super::Context;
use super::state::Subscription;
use crate::request::Name;

/// Stores entries in other topics, wherever those are served.
pub trait StoreElsewhere: Send + Sync + 'static {
    /// Resolves once the entry (from 0x0e01 on) is durable there and a subscription of that topic will keep it. After an
    /// error it may be there, and may not. Ends by itself, within some seconds of what the topic takes.
    fn store(&self, topic: TopicName, entry: Bytes) -> BoxFuture<'static, Result<(), String>>;
}

/// How an entry's departure ended.
pub(crate) struct Departed {
    subscription: Name,
    token: u64,
    position: Position,
    result: Result<(), String>,
}

impl Departed {
    pub(super) fn subscription(&self) -> &Name {
        &self.subscription
    }
}

/// What to do with an entry that is about to be sent.
#[derive(PartialEq, Eq)]
pub(super) enum Verdict {
    Deliver,
    /// It is on its way to the dead-letter topic.
    Departs,
    /// It is to depart, but too many are on their way, or its dead letter is still being built.
    Waits,
}

impl Subscription {
    /// Entries that a request to redeliver counts against. Where one consumer receives everything in order and asks for
    /// all of it again, that is the first one: it is what keeps the others back.
    pub(crate) fn note_given_back(&mut self, cx: &Context<'_>) -> Vec<Position> {
        let first = self.first_position(cx.ledgers());
        self.dispatcher.acked_before(first);
        let delivered = first < self.read_position && !self.departing.holds(first);
        delivered.then_some(first).into_iter().collect()
    }

    pub(crate) fn judge(
        &mut self,
        entry: &Entry,
        tag: Option<u32>,
        ack_set: &[u64],
        cx: &Context<'_>,
    ) -> Verdict {
        let position = entry.position;
        if self.departing.holds(position) {
            return Verdict::Departs;
        }
        let redeliveries = self.dispatcher.redeliveries(position);
        if redeliveries == 0 || self.read_compacted || self.durability.is_none() {
            return Verdict::Deliver;
        }
        let limit = cx.topic.policies.dead_letters.of(&cx.topic.name, &self.name);
        let Some((max, target)) = limit.filter(|(max, _)| redeliveries > *max) else {
            return Verdict::Deliver;
        };
        if self.departing.is_full() {
            // Behind one that waits nothing else is sent. Where none can be stored that could be for ever.
            return if self.departing.is_failing() { Verdict::Deliver } else { Verdict::Waits };
        }
        let reason = format!("given back {redeliveries} times; the policy allows {max} redeliveries");
        let Some(built) = self.draft_letter(entry, ack_set, &reason, cx) else { return Verdict::Waits };
        let entry = match built {
            Ok(entry) => entry,
            Err(error) => {
                // A consumer may understand it; put aside without its bytes it would be lost.
                tracing::warn!(topic = %cx.topic.name, %position, error, "could not build the dead-letter message; the original is delivered again");
                return Verdict::Deliver;
            }
        };
        tracing::info!(topic = %cx.topic.name, subscription = %self.name, %position, %target, reason, "dead letter");
        self.counters.dead_letters += 1;
        self.dispatcher.acked(position);
        let letter = Letter { topic: target, entry, tag };
        self.departing.begin(position, letter.clone());
        self.store_elsewhere(position, letter, cx);
        Verdict::Departs
    }

    fn store_elsewhere(&self, position: Position, letter: Letter, cx: &Context<'_>) {
        let store = cx.topic.env.elsewhere.store(letter.topic, letter.entry);
        let (done, subscription, token) =
            (cx.topic.events.clone(), self.name.clone(), self.departing.token());
        tokio::spawn(async move {
            let result = store.await;
            // The topic may be gone by now; its next owner finds the entry not acknowledged.
            done.tell(Departed { subscription, token, position, result });
        });
    }

    pub(crate) fn on_departed(&mut self, departed: Departed, cx: &Context<'_>) {
        let position = departed.position;
        if departed.token != self.departing.token() {
            return;
        }
        match departed.result {
            Ok(()) => {
                self.departing.stored(position);
                self.ack_entry(position, cx);
            }
            Err(error) => match self.departing.give_up(position) {
                Some(letter) => self.take_back(vec![(position, letter)], cx.ledgers()),
                None if self.departing.failed(position, &error, cx.now) => {
                    let topic = &cx.topic.name;
                    tracing::warn!(%topic, subscription = %self.name, %position, error, "store a dead letter; trying again");
                }
                None => {}
            },
        }
        self.due = true;
    }

    /// Tries those again whose time has come.
    pub(crate) fn retry_departures(&mut self, cx: &Context<'_>) {
        for (position, letter) in self.departing.take_due(cx.now) {
            if self.cursor.is_acked(position) {
                self.departing.stored(position);
            } else {
                self.store_elsewhere(position, letter, cx);
            }
        }
    }

    /// The policy changed: what could not be stored so far goes back to the consumers, and is counted anew.
    pub(crate) fn recall_departures(&mut self, ledgers: &LedgerList) {
        let recalled = self.departing.recall();
        self.take_back(recalled, ledgers);
    }

    fn take_back(&mut self, recalled: Vec<(Position, Letter)>, ledgers: &LedgerList) {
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
