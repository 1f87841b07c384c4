//! Keeps an idempotent producer's pipelined batches from overtaking one that has failed and will be resent.
//!
//! A partition accepts any sequence number from a producer that is new or that it has forgotten. If it stored a
//! later batch, librdkafka would report the failed one as delivered and never resend it.
//!
//! Later batches therefore fail too, until the producer goes back. It resends in order, so the first batch that it
//! repeats is the oldest that has no acknowledgement. If it has resent the failed batches to another broker, its
//! next batch on this connection costs one retry.

use std::collections::HashMap;
use std::hash::BuildHasher;

use magnetar_proto_kafka::Text;
use magnetar_proto_kafka::batch::Sequence;

/// The last failed batch of each producer and partition on one connection.
#[derive(Default)]
pub(super) struct FailedBatches {
    /// The key is a hash, so that an entry's size does not depend on a name that the client has chosen.
    last: HashMap<u64, Sequence>,
}

impl FailedBatches {
    pub(super) fn len(&self) -> usize {
        self.last.len()
    }

    /// Records a batch that has failed with a retriable error, also one that [`Self::admit`] has refused.
    pub(super) fn record(&mut self, partition: &(Text, i32), batch: Sequence) {
        self.last.insert(self.key(partition, batch), batch);
    }

    /// Returns whether the batch may be sent to its partition.
    pub(super) fn admit(&mut self, partition: &(Text, i32), batch: Sequence) -> bool {
        if self.last.is_empty() {
            return true;
        }
        let key = self.key(partition, batch);
        if self.last.get(&key).is_some_and(|failed| is_later(batch, *failed)) {
            return false;
        }
        self.last.remove(&key);
        true
    }

    fn key(&self, partition: &(Text, i32), batch: Sequence) -> u64 {
        self.last.hasher().hash_one((partition, batch.producer_id))
    }
}

/// Sequence numbers wrap from `i32::MAX` to 0, and start again with each epoch.
fn is_later(batch: Sequence, failed: Sequence) -> bool {
    let distance = batch.first.wrapping_sub(failed.first) & i32::MAX;
    batch.epoch == failed.epoch && (1..i32::MAX / 2).contains(&distance)
}
