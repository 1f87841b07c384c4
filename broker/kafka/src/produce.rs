//! Handles Produce and InitProducerId. A connection attaches one producer to each partition that it writes
//! to, and responses are sent in request order.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, StreamExt};
use magnetar_broker_core::client::{ClientError, EntrySchema, Producer, ProducerEvent, ProducerOptions};
use magnetar_broker_core::service::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_message::Format;
use magnetar_broker_topic::{Bounds, Converter};
use magnetar_proto::kafka::batch::{self, Sequence};
use magnetar_proto::kafka::frame::Header;
use magnetar_proto::kafka::messages::init_producer_id_request::InitProducerIdRequestData;
use magnetar_proto::kafka::messages::init_producer_id_response::InitProducerIdResponseData;
use magnetar_proto::kafka::messages::produce_response::{
    PartitionProduceResponse, ProduceResponseData, TopicProduceResponse,
};
use magnetar_proto::kafka::produce::Produce;
use magnetar_proto::kafka::{Code, Text, text};
use tokio::sync::{mpsc, watch};

use super::NAMED_MAX;
use super::connection::End;
use super::context::{Context, Opened, Use};
use super::refusal::{Refusal, TRY_AGAIN, told};
use super::settings::ForProducers;

/// Maximum number of batches per connection that await a response. At this limit the connection stops reading
/// requests.
const PENDING_MAX: u64 = 1_000;

/// Timeout after which a connection closes its producer on a partition that it has not written to.
const UNUSED_MAX: Duration = Duration::from_secs(60);

/// Time within which the batches that a client pipelined behind a rejected batch are expected to arrive.
const FOLLOWERS_TIME: Duration = Duration::from_secs(5);

/// Number of producer ids that a broker reserves at a time.
const IDS: u64 = 1_000;
const IDS_COUNTER: &str = "/counters/kafka-producer";

/// A topic name as the client wrote it, and a partition number.
type Key = (Text, i32);

struct Session {
    opened: Opened,
    id: u64,
    producer: Producer,
    converter: Converter,
    settings: ForProducers,
    bounds: watch::Receiver<Bounds>,
    used_at: Duration,
}

/// A Produce request that awaits its response. Its batches are numbered consecutively, starting at `first`.
struct Pending {
    header: Header,
    wants_answer: bool,
    deadline: Duration,
    first: u64,
    slots: Vec<Slot>,
}

struct Slot {
    key: Key,
    sequence: Option<Sequence>,
    start: i64,
    append_time_ms: i64,
    outcome: Option<Result<u64, Refusal>>,
}

pub(super) struct Producing {
    /// The client's address.
    peer: String,
    /// The channel on which the producers of all partitions report results. The tag of a result is the
    /// batch's number.
    sender: mpsc::UnboundedSender<ProducerEvent>,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
    sessions: HashMap<Key, Session>,
    pending: VecDeque<Pending>,

    next_session: u64,
    next_batch: u64,
    /// For each partition, the sequence of an idempotent producer's first batch that failed and must be
    /// resent, and the time of the failure. The partition has no state for that producer yet, so it would
    /// accept the later batches out of order.
    unbegun: HashMap<Key, (Sequence, Duration)>,
    now: Duration,
}

/// Returns a copy of the key in its own allocation, because a slice would keep the whole request frame alive.
pub(super) fn owned((topic, number): &Key) -> Key {
    (text(topic.as_str()), *number)
}

impl Producing {
    pub(super) fn new(peer: String) -> Self {
        let (sender, events) = mpsc::unbounded_channel();
        let (sessions, pending, unbegun, now) = Default::default();
        Producing { peer, sender, events, sessions, pending, next_session: 0, next_batch: 0, unbegun, now }
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() as u64 >= PENDING_MAX
            || self.pending.front().is_some_and(|first| self.next_batch - first.first >= PENDING_MAX)
    }

    /// Sends each batch of the request to its topic, or records why it was rejected. Waits while a topic has
    /// no capacity for the batch.
    pub(super) async fn produce(&mut self, context: &Context, header: Header, request: Produce) {
        self.now = context.service.clock.now();
        self.hear_rest();
        let keys = request.partitions.iter().map(|partition| (partition.topic.clone(), partition.index));
        let unopened = match keys.filter(|key| !self.sessions.contains_key(key)).collect::<HashSet<_>>() {
            missing if missing.is_empty() => HashMap::new(),
            missing => Box::pin(self.open(context, missing)).await,
        };
        let mut pending = Pending {
            header,
            wants_answer: request.acks != 0,
            deadline: self.now + Duration::from_millis(request.timeout_ms.max(0).unsigned_abs().into()),
            first: self.next_batch,
            slots: Vec::with_capacity(request.partitions.len()),
        };
        for partition in request.partitions {
            let key = (partition.topic, partition.index);
            let sequence = batch::Header::read(&partition.batch).ok().and_then(|header| header.sequence);
            let mut slot = Slot { key, sequence, start: -1, append_time_ms: -1, outcome: None };
            let sent = match unopened.get(&slot.key) {
                _ if !(-1..=1).contains(&request.acks) => {
                    Err(Refusal::new(Code::InvalidRequiredAcks, "acks must be -1, 0 or 1"))
                }
                Some(refusal) => Err(refusal.clone()),
                None => self.publish(context, &mut slot, partition.batch).await,
            };
            if let Err(refusal) = sent {
                slot.refuse(refusal, &mut self.unbegun, self.now);
            }
            pending.slots.push(slot);
            self.next_batch += 1;
        }
        self.pending.push_back(pending);
    }

    /// Opens a producer on each of the `missing` partitions. Returns the errors of the partitions that could
    /// not be opened.
    async fn open(&mut self, context: &Context, missing: HashSet<Key>) -> HashMap<Key, Refusal> {
        if self.sessions.len() + missing.len() > NAMED_MAX {
            let full = Refusal::new(
                TRY_AGAIN,
                format!("a connection may write to at most {NAMED_MAX} partitions within one minute"),
            );
            return missing.into_iter().map(|key| (key, full.clone())).collect();
        }
        let (peer, sender, now) = (&self.peer, &self.sender, self.now);
        let open = |(key, id): (Key, u64)| async move {
            let enter = |opened: Opened| async move {
                // The schema is checked first, so that a topic that rejects Kafka producers is not indexed
                // needlessly.
                context.service.producer_schema(&opened.topic, None).await?;
                let settings = context.for_producers(&opened.topic).await?;
                let bounds = opened.handle.index().await?;
                let converter = opened.handle.converter().await?;
                let options = ProducerOptions {
                    id,
                    format: Format::Kafka,
                    schema: EntrySchema::Accepted,
                    address: peer.clone(),
                    client_version: "Kafka".into(),
                    ..ProducerOptions::default()
                };
                let topic = opened.handle.clone();
                let producer =
                    Producer::attach(&context.service, &opened.topic, topic, &options, sender.clone())
                        .await?;
                Ok(Session { opened, id, producer, converter, settings, bounds, used_at: now })
            };
            let session = context.open(key.0.as_str(), key.1, Use::Produce, enter).await;
            (key, session)
        };
        let numbered = Vec::from_iter(missing.into_iter().zip(self.next_session..));
        self.next_session += numbered.len() as u64;
        let opened: Vec<_> =
            stream::iter(numbered).map(open).buffer_unordered(TOPICS_AT_A_TIME).collect().await;
        let mut refusals = HashMap::new();
        for (key, session) in opened {
            match session {
                Ok(session) => drop(self.sessions.insert(owned(&key), session)),
                Err(refusal) => drop(refusals.insert(key, refusal)),
            }
        }
        refusals
    }

    async fn publish(&mut self, context: &Context, slot: &mut Slot, mut batch: Bytes) -> Result<(), Refusal> {
        let session = self
            .sessions
            .get_mut(&slot.key)
            .expect("the session was opened for this request, and only `receive_events` and `on_tick` remove \
                 sessions");
        if context.recheck(&mut session.opened, Use::Produce).await? {
            session.settings = context.for_producers(&session.opened.topic).await.unwrap_or(session.settings);
        }
        let ForProducers { batch_bytes_max, needs_keys, has_append_time } = session.settings;
        if batch.len() > batch_bytes_max {
            let reason = format!(
                "a batch of {} bytes exceeds the topic's max.message.bytes of {batch_bytes_max}",
                batch.len()
            );
            return Err(Refusal::new(Code::MessageTooLarge, reason));
        }
        let header = batch::verify_checksum(&batch)?;
        batch = session.converter.check_records(header, batch, needs_keys).await??;
        if let Some((sequence, (first, _))) = header.sequence.zip(self.unbegun.get(&slot.key)) {
            if sequence.first > 0 && (Sequence { first: 0, ..sequence }) == *first {
                return Err(Refusal::new(TRY_AGAIN, "the producer's first batch failed and must be resent before its later batches"));
            }
            self.unbegun.remove(&slot.key);
        }
        if has_append_time {
            slot.append_time_ms = context.service.clock.unix_ms().cast_signed();
            batch = batch::with_append_time(&batch, slot.append_time_ms);
        }
        slot.start = session.bounds.borrow().start.cast_signed();
        session.used_at = self.now;
        session.producer.send(self.next_batch, batch).await;
        Ok(())
    }

    /// Waits for at least one producer event, and applies all events that are queued. Cancel-safe.
    pub(super) async fn hear(&mut self) {
        let event = self.events.recv().await.expect("`self` holds a sender, so the channel stays open");
        self.on_event(event);
        self.hear_rest();
    }

    fn hear_rest(&mut self) {
        while let Ok(event) = self.events.try_recv() {
            self.on_event(event);
        }
    }

    fn on_event(&mut self, event: ProducerEvent) {
        let (number, result) = match event {
            ProducerEvent::Outcome { tag, result } => (tag, result),
            ProducerEvent::Closed { producer } => {
                return self.sessions.retain(|_, session| session.id != producer);
            }
        };
        // The request may have timed out, in which case its response was already sent.
        let request = self.pending.partition_point(|pending| pending.first <= number).checked_sub(1);
        let slot = request
            .map(|at| &mut self.pending[at])
            .and_then(|pending| pending.slots.get_mut((number - pending.first) as usize));
        let Some(slot) = slot else { return };
        match result {
            Ok(stored) => {
                _ = slot.outcome.get_or_insert(Ok(stored.index.expect("only indexed topics accept Kafka batches, so a stored batch has an index")))
            }
            Err(error @ ClientError::Detached) => slot.refuse(error.into(), &mut self.unbegun, self.now),
            Err(error) => _ = slot.outcome.get_or_insert(Err(error.into())),
        }
    }

    pub(super) fn on_tick(&mut self, now: Duration) {
        self.now = now;
        self.unbegun.retain(|_, (_, at)| now < *at + FOLLOWERS_TIME);
        for slot in self
            .pending
            .iter_mut()
            .filter(|pending| pending.deadline <= now)
            .flat_map(|pending| &mut pending.slots)
        {
            slot.outcome.get_or_insert_with(|| {
                Err(Refusal::new(Code::RequestTimedOut, "the request timed out before the batch was stored; the batch may still be stored later"))
            });
        }
        if self.pending.is_empty() {
            self.sessions.retain(|_, session| now < session.used_at + UNUSED_MAX);
        }
    }

    /// Appends the responses of the completed requests to `out`, in request order. Returns whether any
    /// requests are still pending.
    pub(super) fn answer(&mut self, out: &mut BytesMut) -> Result<bool, End> {
        while let Some(pending) =
            self.pending.pop_front_if(|pending| pending.slots.iter().all(|slot| slot.outcome.is_some()))
        {
            if !pending.wants_answer {
                // With `acks=0` there is no response, so closing the connection is the only way to report an
                // error.
                match pending.slots.into_iter().find_map(|slot| slot.outcome?.err()) {
                    Some(refusal) => return Err(End::Refused(refusal.message)),
                    None => continue,
                }
            }
            let topic = |slots: &[Slot]| TopicProduceResponse {
                name: slots[0].key.0.clone(),
                partition_responses: slots.iter().map(Slot::response).collect(),
                ..Default::default()
            };
            let responses = pending.slots.chunk_by(|one, next| one.key.0 == next.key.0).map(topic).collect();
            let response = ProduceResponseData { responses, ..Default::default() };
            pending.header.answer(out, |out, version| response.write(out, version))?;
        }
        Ok(!self.pending.is_empty())
    }
}

impl Slot {
    fn refuse(&mut self, refusal: Refusal, unbegun: &mut HashMap<Key, (Sequence, Duration)>, now: Duration) {
        let is_repeated = self.outcome.is_none() && refusal.code.is_retriable() && unbegun.len() < NAMED_MAX;
        if let Some(sequence) = self.sequence.filter(|sequence| is_repeated && sequence.first == 0) {
            unbegun.insert(owned(&self.key), (sequence, now));
        }
        self.outcome.get_or_insert(Err(refusal));
    }

    fn response(&self) -> PartitionProduceResponse {
        let outcome = self.outcome.as_ref().expect("a response is built only when every batch has an outcome");
        let (error_code, error_message) = told(outcome);
        PartitionProduceResponse {
            index: self.key.1,
            error_code,
            error_message,
            base_offset: outcome.as_ref().map_or(-1, |index| index.cast_signed()),
            log_append_time_ms: self.append_time_ms,
            log_start_offset: self.start,
            ..Default::default()
        }
    }
}

impl Context {
    /// Handles InitProducerId. Every request gets a new producer id, even if the producer already has one.
    pub(super) async fn init_producer_id(
        &self,
        request: InitProducerIdRequestData,
        _: &Header,
    ) -> InitProducerIdResponseData {
        let refused = |code: Code| InitProducerIdResponseData {
            error_code: code.code(),
            producer_epoch: -1,
            ..Default::default()
        };
        if request.transactional_id.is_some() {
            return refused(Code::TransactionalIdAuthorizationFailed);
        }
        let mut ids = self.front.producer_ids.lock().await;
        if ids.is_empty() {
            let Ok(block) = self.service.metadata.next_sequence(IDS_COUNTER).await else {
                return refused(Code::CoordinatorLoadInProgress);
            };
            *ids = (block * IDS).cast_signed()..((block + 1) * IDS).cast_signed();
        }
        InitProducerIdResponseData {
            producer_id: ids.next().expect("an exhausted block of producer ids was replaced above"),
            ..Default::default()
        }
    }
}
