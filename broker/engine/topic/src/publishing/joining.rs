//! Adds producers to a topic, and queues those that wait for exclusive access.

use std::sync::Arc;

use magnetar_broker_log::managed_ledger::{ManagedLedger, TOPIC_EPOCH_PROPERTY};

use super::Publishing;
use super::encryption::{Encryption, encryption_required};
use super::producers::{Admission, Producer};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::mailbox::AdmissionReply;
use crate::operation::{Operation, Requester, Subject};
use crate::replication::is_replicator;
use crate::request::{AccessMode, AddProducer, Name, Origin, ProducerKey, ProducerReady};
use crate::state::TopicState;

/// Returns the topic epoch that earlier owners stored.
pub(super) fn stored_epoch(ml: &ManagedLedger) -> Option<u64> {
    ml.property(TOPIC_EPOCH_PROPERTY).and_then(|text| text.parse().ok())
}

impl Topic {
    /// Adds a producer at once, or after an operation has made the topic ready for it.
    pub(crate) fn add_producer(
        &mut self,
        mut request: Box<AddProducer>,
        origin: Origin,
        asked: AdmissionReply<ProducerReady>,
    ) {
        if let Err(error) = self.check_producer(&request, origin) {
            return asked.answer(Err(error));
        }
        let state = &self.state;
        let is_needed = |name: &String| !name.is_empty() && state.log.is_stored();
        let subscription = request.initial_subscription.take().filter(is_needed).map(Name::from);
        let is_replicator = request.name.as_deref().is_some_and(is_replicator) && state.log.is_stored();
        let is_ready = subscription.as_ref().is_none_or(|name| self.subscriptions.contains(name))
            && !state.lacks_producers()
            && state.log.is_writable()
            && self.publishing.next_deduplication_change(is_replicator, state).is_none();
        if is_ready {
            return self.admit_producer(*request, origin, asked);
        }
        let prepare = async move |operation: Operation| {
            if let Some(name) = subscription {
                operation.ensure_earliest(name).await?;
            }
            operation.recover_producers().await?;
            operation.open_ledger().await?;
            operation.settle_deduplication(is_replicator).await
        };
        self.request_operation(
            Subject::Other,
            Requester::Producer(request.key),
            prepare,
            move |topic, outcome| match outcome.and_then(|()| topic.check_producer(&request, origin)) {
                Ok(()) => topic.admit_producer(*request, origin, asked),
                Err(error) => asked.answer(Err(error)),
            },
        );
    }

    fn check_producer(&self, request: &AddProducer, origin: Origin) -> Result<(), TopicError> {
        if self.state.terminated {
            return Err(TopicError::Terminated);
        }
        if self.state.policies.is_mirror {
            let reason =
                "the topic mirrors a Kafka topic, and accepts no messages before `magnetar migrate finish`";
            return Err(TopicError::NotAllowed(reason.into()));
        }
        if let Some(breach) = self.upkeep.breach().or_else(|| self.state.storage_breach_of(&request.metadata))
        {
            return Err(breach);
        }
        self.publishing.check_policies(request, origin, &self.state)
    }

    fn admit_producer(&mut self, request: AddProducer, origin: Origin, asked: AdmissionReply<ProducerReady>) {
        let key = request.key;
        let admitted = self.publishing.add_producer(request, origin, &mut self.state);
        self.answer_producer(key, admitted, |outcome| asked.answer(outcome));
    }

    /// Grants exclusive access to the longest-waiting producer, if no producer is connected.
    pub(crate) fn admit_waiting(&mut self) {
        let publishing = &mut self.publishing;
        publishing.producer_left = false;
        let Some((producer, epoch)) = publishing.producers.next_exclusive() else { return };
        let key = producer.key;
        let request_id = producer.request_id();
        let client = Arc::clone(&producer.client);
        let joined = publishing.check_predecessor(&producer);
        let joined = joined.map(|()| publishing.join_exclusive(producer, epoch, &mut self.state));
        // The next waiting producer gets its turn if this one was rejected.
        publishing.producer_left |= joined.is_err();
        // Every error is reported as `NotReady`, so that the producer retries.
        self.answer_producer(key, joined, move |outcome| {
            client.admit(request_id, outcome.map_err(|error| TopicError::NotReady(error.to_string())));
        });
    }

    /// Answers a producer once the topic epoch is durable. It keeps its exclusive access meanwhile.
    fn answer_producer(
        &mut self,
        key: ProducerKey,
        admitted: Result<ProducerReady, TopicError>,
        answer: impl FnOnce(Result<ProducerReady, TopicError>) + Send + 'static,
    ) {
        let producers = &self.publishing.producers;
        let is_exclusive = |producer: &&Producer| producer.access_mode != AccessMode::Shared;
        let serial = producers.get(key).filter(is_exclusive).map(|producer| producer.serial);
        if admitted.is_err() || serial.is_none() || producers.durable_epoch == producers.topic_epoch {
            return answer(admitted);
        }
        let store = async |operation: Operation| {
            let epoch = operation.record(|topic| Ok(topic.publishing.producers.topic_epoch)).await?;
            let note = operation.step(move |topic| {
                topic.publishing.producers.durable_epoch = epoch;
                Ok(())
            });
            note.await
        };
        self.request_operation(Subject::Other, Requester::Producer(key), store, move |topic, outcome| {
            let publishing = &mut topic.publishing;
            if publishing.producers.get(key).map(|producer| producer.serial) != serial {
                return answer(Err(TopicError::NotReady(
                    "the producer was disconnected while it joined".into(),
                )));
            }
            if outcome.is_err() {
                publishing.producers.remove(key);
                publishing.producer_left = true;
            }
            answer(outcome.and(admitted));
        });
    }
}

impl Publishing {
    fn check_policies(
        &self,
        request: &AddProducer,
        origin: Origin,
        state: &TopicState,
    ) -> Result<(), TopicError> {
        if state.policies.encryption_required && Encryption::of(request, origin) == Encryption::Absent {
            return Err(encryption_required());
        }
        let full = state.policies.producers_max.is_some_and(|max| self.producers.len() >= max as usize);
        if full
            && !request.name.as_deref().is_some_and(is_replicator)
            && self.producers.get(request.key).is_none()
        {
            let message =
                "the topic has as many producers as its policies allow; close one, or raise maxProducers"
                    .to_owned();
            return Err(TopicError::ProducerBusy { message, holder: None });
        }
        Ok(())
    }

    fn add_producer(
        &mut self,
        mut request: AddProducer,
        origin: Origin,
        state: &mut TopicState,
    ) -> Result<ProducerReady, TopicError> {
        let name = match request.name.take().filter(|name| !name.is_empty()) {
            Some(given) => given,
            // The names of a restored topic's producers may come from another cluster's generator. Reusing one would make
            // new messages look like duplicates.
            None => std::iter::repeat_with(|| state.env.names.next())
                .find(|name| self.deduplication().is_none_or(|known| known.stored(name).is_none()))
                .expect("the names never end"),
        };
        let producer = Producer::new(request, origin, name, &state.env.names, state.now(), state.now_ms());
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
            Admission::JoinExclusive { topic_epoch } => Ok(self.join_exclusive(producer, topic_epoch, state)),
            Admission::Fence { topic_epoch } => {
                // No other producer may store anything once the new one has exclusive access. The
                // disconnected producers reconnect, and are then rejected for their old epoch.
                self.disconnect(&TopicError::ProducerFenced(
                    "another producer took exclusive access to the topic with ExclusiveWithFencing".into(),
                ));
                Ok(self.join_exclusive(producer, topic_epoch, state))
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

    /// Adds an exclusive producer, and starts to store its topic epoch. A non-persistent topic keeps the epoch
    /// only in memory.
    fn join_exclusive(
        &mut self,
        mut producer: Producer,
        epoch: u64,
        state: &mut TopicState,
    ) -> ProducerReady {
        self.producers.topic_epoch = Some(epoch);
        match state.log.stored_mut() {
            Ok(ml) => ml.set_property_in_background(TOPIC_EPOCH_PROPERTY, Some(epoch.to_string())),
            Err(_) => self.producers.durable_epoch = Some(epoch),
        }
        producer.topic_epoch = Some(epoch);
        self.join(producer)
    }

    pub(crate) fn has_producer_left(&self) -> bool {
        self.producer_left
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
