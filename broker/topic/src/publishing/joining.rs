//! Adds producers to a topic, and queues those that wait for exclusive access.

use std::sync::Arc;

use magnetar_broker_log::managed_ledger::{ManagedLedger, TOPIC_EPOCH_PROPERTY};

use super::Publishing;
use super::encryption::{Encryption, encryption_required};
use super::producers::{Admission, Producer};
use crate::base::Base;
use crate::error::TopicError;
use crate::request::{AddProducer, Origin, ProducerReady};

/// Returns the topic epoch that earlier owners stored.
pub(super) fn stored_epoch(ml: &ManagedLedger) -> Option<u64> {
    ml.property(TOPIC_EPOCH_PROPERTY).and_then(|text| text.parse().ok())
}

impl Publishing {
    pub(crate) fn check_policies(
        &self,
        request: &AddProducer,
        origin: Origin,
        base: &Base,
    ) -> Result<(), TopicError> {
        if base.policies.encryption_required && Encryption::of(request, origin) == Encryption::Absent {
            return Err(encryption_required());
        }
        let full = base.policies.producers_max.is_some_and(|max| self.producers.len() >= max as usize);
        if full
            && !request.name.as_deref().is_some_and(crate::replication::is_replicator)
            && self.producers.get(request.key).is_none()
        {
            let message =
                "the topic has as many producers as its policies allow; close one, or raise maxProducers"
                    .to_owned();
            return Err(TopicError::ProducerBusy { message, holder: None });
        }
        Ok(())
    }

    pub(crate) async fn add_producer(
        &mut self,
        mut request: AddProducer,
        origin: Origin,
        base: &mut Base,
    ) -> Result<ProducerReady, TopicError> {
        let name = match request.name.take().filter(|name| !name.is_empty()) {
            Some(given) => given,
            // The names of a restored topic's producers may come from another cluster's generator. Reusing one would make
            // new messages look like duplicates.
            None => std::iter::repeat_with(|| base.env.names.next())
                .find(|name| self.deduplication().is_none_or(|known| known.stored(name).is_none()))
                .expect("the names never end"),
        };
        let producer = Producer::new(request, origin, name, base.now(), base.now_ms());
        let admission = self.producers.admit(&producer);
        // Admission may have removed this producer's previous connection, which could have been blocking
        // waiting producers.
        self.producer_left = true;
        let admission = admission?;
        if !matches!(admission, Admission::Known(_)) {
            self.check_predecessor(&producer)?;
        }
        match admission {
            Admission::Known(key) => {
                let known = self.producers.get(key).ok_or_else(TopicError::closed)?;
                Ok(self.ready(known))
            }
            Admission::Join => Ok(self.join(producer)),
            Admission::JoinExclusive { topic_epoch } => {
                self.join_exclusive(producer, topic_epoch, base).await
            }
            Admission::Fence { topic_epoch } => {
                // No other producer may store anything once the new one has exclusive access. The
                // disconnected producers reconnect, and are then rejected for their old epoch.
                self.disconnect(&TopicError::ProducerFenced(
                    "another producer took exclusive access to the topic with ExclusiveWithFencing".into(),
                ));
                self.join_exclusive(producer, topic_epoch, base).await
            }
            Admission::Wait => {
                let mut answer = self.ready(&producer);
                answer.ready = false;
                answer.topic_epoch = None;
                self.producers.wait(producer);
                Ok(answer)
            }
        }
    }

    /// Rejects a producer while an earlier producer of the same name has entries in flight. No sequence id could be
    /// reported safely. After the last durable id, the new producer would reuse the ids in flight and its messages
    /// would be dropped. After the last id in flight, it would skip messages that may never be stored.
    fn check_predecessor(&self, producer: &Producer) -> Result<(), TopicError> {
        if self.deduplication.as_ref().is_some_and(|known| known.sequences.has_in_flight(&producer.name)) {
            return Err(TopicError::NotReady(format!(
                "messages of an earlier producer named '{}' are still being stored; retry",
                producer.name
            )));
        }
        Ok(())
    }

    fn join(&mut self, producer: Producer) -> ProducerReady {
        let answer = self.ready(&producer);
        if let Some(deduplication) = &mut self.deduplication {
            deduplication.sequences.connect(&producer.name);
        }
        self.producers.join(producer);
        answer
    }

    /// Adds an exclusive producer after persisting its topic epoch. A non-persistent topic keeps the epoch
    /// only in memory.
    async fn join_exclusive(
        &mut self,
        mut producer: Producer,
        epoch: u64,
        base: &mut Base,
    ) -> Result<ProducerReady, TopicError> {
        if self.producers.topic_epoch != Some(epoch) {
            if let Ok(ml) = base.log.stored_mut() {
                let stored = ml.set_property(TOPIC_EPOCH_PROPERTY, &epoch.to_string()).await;
                stored.map_err(|error| TopicError::Metadata(error.to_string()))?;
            }
            self.producers.topic_epoch = Some(epoch);
        }
        producer.topic_epoch = Some(epoch);
        Ok(self.join(producer))
    }

    pub(crate) fn has_producer_left(&self) -> bool {
        self.producer_left
    }

    /// Grants exclusive access to the longest-waiting producer, if no producer is connected.
    pub(crate) async fn admit_waiting(&mut self, base: &mut Base) {
        if !std::mem::take(&mut self.producer_left) {
            return;
        }
        let Some((producer, epoch)) = self.producers.next_exclusive() else { return };
        let request_id = producer.request_id();
        let client = Arc::clone(&producer.client);
        let joined = match self.check_predecessor(&producer) {
            Ok(()) => self.join_exclusive(producer, epoch, base).await,
            Err(error) => Err(error),
        };
        // The next waiting producer gets its turn if this one was rejected.
        self.producer_left |= joined.is_err();
        // Every error is reported as `NotReady`, so that the producer retries.
        client.admit(request_id, joined.map_err(|error| TopicError::NotReady(error.to_string())));
    }

    fn ready(&self, producer: &Producer) -> ProducerReady {
        let stored = self.deduplication.as_ref().and_then(|known| known.stored(&producer.name));
        ProducerReady {
            name: producer.name.to_string(),
            // The default must be -1, because 0 would make a new producer start at sequence id 1.
            last_sequence_id: stored.map_or(-1, |stored| stored as i64),
            topic_epoch: producer.topic_epoch,
            schema_version: producer.schema_version.clone(),
            ready: true,
        }
    }
}
