//! Disconnects a producer that a policy forbids, or whose message was rejected on a topic with deduplication.
//!
//! Clients have many messages in flight, and may resend a rejected one. If a later message were stored first,
//! the resent one would count as a duplicate. No later message is therefore stored, and the client reconnects
//! and resends its pending messages in order.

use super::Publishing;
use super::appending::cost;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::request::ProducerKey;

pub(super) enum Interruption {
    /// The topic rejected a message. The error follows the receipts of earlier messages, because the Java
    /// client ignores an error for any but its oldest pending message.
    Refused { sequence_id: u64, error: TopicError },
    /// The protocol handler rejected a message, and has already sent the error.
    Reported,
    /// A policy or a quota does not allow the producer, or its transaction's coordinator is unavailable. Its client
    /// reconnects, and learns the reason if it persists.
    Forbidden,
}

impl Handle {
    /// Reports that the protocol handler rejected a message of this producer. The report is ordered with
    /// calls of [`Handle::publish`].
    pub fn note_refused_send(&self, key: ProducerKey) {
        self.send(Message::Request(Box::new(move |topic| {
            let Publishing { deduplication, producers, .. } = &topic.publishing;
            if deduplication
                .as_ref()
                .zip(producers.get(key))
                .is_some_and(|(known, producer)| known.covers(&producer.name))
            {
                topic.publishing.interrupt(key, Interruption::Reported);
            }
        })));
    }
}

impl Publishing {
    /// Disconnects every producer once it has its receipts, so that it resends nothing that was stored. Producers that wait for
    /// exclusive access get the error.
    pub(crate) fn interrupt_all(&mut self, error: &TopicError) {
        self.producers.refuse_waiting(error);
        for key in Vec::from_iter(self.producers.iter_mut().map(|producer| producer.key)) {
            self.interrupt(key, Interruption::Forbidden);
        }
    }

    pub(super) fn interrupt(&mut self, key: ProducerKey, interruption: Interruption) {
        let Some(producer) = self.producers.get_mut(key) else { return };
        producer.interruption.get_or_insert(interruption);
        producer.held.clear();
        self.deferred.retain(|queued| queued.publish.key != key);
        self.deferred_bytes = self.deferred.iter().map(cost).sum();
        self.update_gate();
        self.finish_interruption(key);
    }

    /// Disconnects an interrupted producer once it has the receipts for everything that was stored.
    pub(super) fn finish_interruption(&mut self, key: ProducerKey) {
        if self.producers.get(key).is_none_or(|producer| producer.in_flight > 0) {
            return;
        }
        let Some(mut producer) = self.producers.remove(key) else { return };
        self.producer_left = true;
        if let Some(Interruption::Refused { sequence_id, error }) = &producer.interruption {
            producer.client.refuse(key.producer_id, *sequence_id, error);
        }
        match producer.closing.take() {
            // The send fails if the connection has closed meanwhile, which is harmless.
            Some(reply) => drop(reply.send(Ok(()))),
            None => producer.removed_client().disconnect(None),
        }
    }
}
