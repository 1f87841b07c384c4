//! Manages a topic's producers, appends their messages to the log and sends the receipts.

mod appending;
mod deduplication;
mod delays;
mod encryption;
mod gaps;
mod holding;
mod identity;
mod interruption;
mod joining;
mod markers;
mod mirroring;
mod names;
mod pausing;
mod producers;
mod progress;
mod sequences;
mod sizes;
mod stamping;

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::json;

use appending::InFlight;
pub use appending::PUBLISH_COST_BYTES;
pub(super) use deduplication::{CURSOR as DEDUPLICATION_CURSOR, Deduplication, DeduplicationRecovery};
pub use encryption::ENCRYPTION_REQUIRED;
pub(super) use identity::source_of;
pub use mirroring::Copies;
pub use names::ProducerNames;
pub use pausing::PublishingPause;
use producers::{Producer, Producers};
pub use sizes::MESSAGE_SIZE_FLAG;
pub(crate) use stamping::NewEntry;

use super::client::ConnectionId;
use super::departed::RemovedClient;
use super::error::TopicError;
use super::gauges::Sample;
use super::mailbox::Gate;
use super::rates::{Counter, SharedThrottle, Throttle};
use super::state::TopicState;

use super::stats::{PublisherStats, TopicStats};
use super::timestamp::iso8601;
use super::why::{Reason, Why, flowing, stalled};
use crate::policies::Rate;

/// Time without a message after which `why` calls the producers idle.
const IDLE_AFTER_MS: u64 = 10_000;

pub(super) struct Publishing {
    producers: Producers,
    /// Entries that are appended and not durable yet, in order of position. The publish budget bounds the
    /// queue.
    in_flight: VecDeque<InFlight>,
    /// Messages that wait because the log was not writable, the publish rate was exceeded or publishing is
    /// paused. The publish budget bounds the queue.
    deferred: VecDeque<holding::Queued>,
    /// Memory used by the messages in [`Self::deferred`].
    deferred_bytes: usize,
    /// Whether the first deferred message is waiting for [`Self::throttle`].
    is_throttled: bool,
    /// Whether no entry may be appended, because of the running operation or a [`PublishingPause`].
    is_paused: bool,
    is_paused_by_operation: bool,
    /// Number of the [`PublishingPause`] values that exist.
    outside_pauses: u32,
    gate: Gate,
    throttle: Throttle,
    /// The deduplication state, or `None` if deduplication is disabled.
    deduplication: Option<Deduplication>,
    /// Whether a producer has left, so that a producer that waits for exclusive access may be able to get it.
    producer_left: bool,
    incoming: Counter,
    /// The sum of the publish latencies of the messages in `incoming`.
    latency_micros: u64,
    entries_added: u64,
    chunks_published: bool,
    last_publish_ms: u64,
}

impl Publishing {
    pub(super) fn new(state: &TopicState, gate: Gate) -> Self {
        Publishing {
            producers: Producers::new(state.log.stored().ok()),
            in_flight: VecDeque::new(),
            deferred: VecDeque::new(),
            deferred_bytes: 0,
            is_throttled: false,
            is_paused: false,
            is_paused_by_operation: false,
            outside_pauses: 0,
            gate,
            throttle: Throttle::default(),
            deduplication: None,
            producer_left: false,
            incoming: Counter::new(state.now()),
            latency_micros: 0,
            entries_added: 0,
            chunks_published: false,
            last_publish_ms: 0,
        }
    }

    /// Sets the topic's own publish rate limit, and the limits that it shares with other topics.
    pub(super) fn set_rate(&mut self, rate: Rate, shared: Vec<SharedThrottle>) {
        self.throttle.set(rate);
        self.throttle.share(shared);
        self.gate.set_limited(self.throttle.is_limited());
    }

    /// Returns whether any producer is connected or waits for exclusive access.
    pub(super) fn is_used(&self) -> bool {
        !self.producers.is_empty()
    }

    /// Returns the earliest time at which a throttled message may be published or deduplication has work to
    /// do.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let opens_at = Some(self.throttle.opens_at());
        let waiting = opens_at.filter(|_| self.is_throttled && !self.deferred.is_empty() && !self.is_paused);
        waiting.into_iter().chain(self.deduplication.as_ref().and_then(Deduplication::deadline)).min()
    }

    /// Removes the producers of a closed connection. Their in-flight entries are still stored, but the client
    /// gets no receipts.
    pub(super) fn on_connection_closed(&mut self, connection: ConnectionId) {
        for key in self.producers.of_connection(connection) {
            self.producer_left |= self.producers.remove(key).is_some();
        }
    }

    /// Disconnects all producers, so that they reconnect. Producers that wait for exclusive access get
    /// `error`.
    pub(super) fn disconnect(&mut self, error: &TopicError) {
        for client in &self.take_clients(error) {
            client.disconnect(None);
        }
    }

    /// Disconnects all producers because the topic is terminated. Until this is called, their messages to a
    /// terminated topic get no response.
    pub(super) fn end(&mut self) {
        self.disconnect(&TopicError::Terminated);
    }

    /// Removes all producers. Producers that wait for exclusive access get `error`; the connected ones are
    /// returned without being notified.
    pub(super) fn take_clients(&mut self, error: &TopicError) -> Vec<RemovedClient> {
        self.producers.refuse_waiting(error);
        self.producers.take_all().iter().map(Producer::removed_client).collect()
    }

    pub(super) fn describe(&mut self, stats: &mut TopicStats, now: Duration) {
        (stats.msg_rate_in, stats.msg_throughput_in) = self.incoming.per_second(now);
        stats.bytes_in_counter = self.incoming.bytes;
        stats.msg_in_counter = self.incoming.messages;
        stats.average_msg_size = self.incoming.average_size();
        stats.msg_chunk_published = self.chunks_published;
        stats.waiting_publishers = self.producers.waiting_len() as u32;
        if self.is_throttled && !self.deferred.is_empty() {
            stats.throttled.push(format!("publishing by {}", self.throttle.tightest("publishRate")));
        }
        stats.topic_epoch = self.producers.topic_epoch;
        stats.last_publish_time_stamp = self.last_publish_ms;
        stats.publishers = self.producers.iter_mut().map(|producer| publisher(producer, now)).collect();
    }

    pub(super) fn sample(&self, sample: &mut Sample) {
        sample.messages_in = self.incoming.messages;
        sample.latency_micros = self.latency_micros;
        sample.gauges.producers = self.producers.len() as u32;
        sample.gauges.is_throttled |= self.is_throttled && !self.deferred.is_empty();
    }

    /// Returns the number of entries stored since the topic was loaded, and the number in flight.
    pub(super) fn entries(&self) -> (u64, usize) {
        (self.entries_added, self.in_flight.len())
    }

    /// Explains why no messages are being published, or reports that publishing works.
    pub(super) fn why(&self, state: &TopicState, breach: Option<TopicError>) -> Result<Why, TopicError> {
        let ml = state.log.stored()?;
        let bookies = self.in_flight.len();
        let deferred = self.deferred.len();
        let Reason { flowing, because } = if state.terminated {
            stalled("the topic was terminated and accepts no more messages")
        } else if let Some(breach) = breach {
            stalled(breach.to_string())
        } else if ml.lacks_bookies() {
            stalled("no ledger can be opened for writing, because too few bookies are writable")
        } else if self.producers.is_empty() {
            stalled(Why::NO_PRODUCER)
        } else if self.throttle.is_limited() && deferred > 0 {
            stalled(format!("{deferred} messages are throttled by the publish rate policy"))
        } else if deferred > 0 {
            stalled(format!(
                "{deferred} messages are waiting for a new ledger to open, and {bookies} are waiting for \
                 bookies to confirm them"
            ))
        } else if bookies > 0 {
            flowing(format!("{bookies} messages are being written to the bookies"))
        } else if self.producers.waiting_len() > 0 && self.last_publish_ms == 0 {
            stalled(
                "producers are waiting for exclusive access, and the producer that holds it has sent \
                 nothing yet",
            )
        } else if state.now_ms() < self.last_publish_ms + IDLE_AFTER_MS {
            flowing("the producers are sending, and everything that was sent is stored")
        } else {
            flowing("everything that was sent is stored, and the producers are idle")
        };
        let because = match state.blocking_transaction() {
            Some(id) => format!(
                "{because}; readers stop at the first message of open {}",
                state.explain_transaction(id)
            ),
            None => because,
        };
        let evidence = json!({
            "producers": self.producers.len(),
            "waitingProducers": self.producers.waiting_len(),
            "messagesAtBookies": bookies,
            "messagesDeferred": deferred,
            "lastPublish": iso8601(self.last_publish_ms),
            "ledgerState": ml.stats().state,
        });
        Ok(Why { flowing, because, evidence })
    }
}

fn publisher(producer: &mut Producer, now: Duration) -> PublisherStats {
    let (msg_rate_in, msg_throughput_in) = producer.incoming.per_second(now);
    PublisherStats {
        access_mode: producer.access_mode.name().into(),
        msg_rate_in,
        msg_throughput_in,
        average_msg_size: producer.incoming.average_size(),
        chunked_message_rate: producer.chunks.per_second(now).0,
        producer_id: producer.key.producer_id,
        supports_partial_producer: false,
        producer_name: producer.name.to_string(),
        address: producer.client.address().to_owned(),
        connected_since: iso8601(producer.connected_ms),
        client_version: producer.client.version().to_owned(),
        metadata: producer.metadata.clone(),
    }
}
