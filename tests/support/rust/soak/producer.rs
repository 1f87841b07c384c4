//! Runs short-lived producers and tracks which messages they have sent and had acknowledged.
//!
//! The topic workloads use this module. It must not depend on the consumers.

use super::world::{STALL_TIMEOUT, World, count};
use crate::publisher::Connection;
use anyhow::{Result, bail, ensure};
use bytes::{BufMut, BytesMut};
use magnetar_common::clock::Clock;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{CommandProducer, MessageMetadata};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of distinct message keys. Message n has key n % `KEYS`.
pub(super) const KEYS: u64 = 16;
/// Maximum number of messages without a receipt. The producer waits when it is reached.
const WINDOW: usize = 500;
/// Initial backoff after an error. It doubles with each further error.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Maximum delay behind the send schedule that a producer catches up on.
const BEHIND_MAX: Duration = Duration::from_secs(2);
/// Timeout for a receipt. After it, the producer resends the message on a new connection.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a producer that cannot send checks its state again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PRODUCER: u64 = 1;

/// The messages of one topic, from the topic's creation to its deletion.
pub(super) struct Stream {
    pub(super) topic: String,
    /// A random id in every payload. It exposes messages from another topic or from a deleted topic of the
    /// same name.
    id: u64,
    /// Number of messages sent. All lower message numbers were sent at least once.
    sent: AtomicU64,
    /// Number of messages acknowledged. All lower message numbers have a receipt.
    acknowledged: AtomicU64,
    /// Number of producers created so far.
    epoch: AtomicU64,
}

impl Stream {
    pub(super) fn new(world: &World, topic: String) -> Self {
        let [sent, acknowledged, epoch] = [const { AtomicU64::new(0) }; 3];
        Self { topic, id: world.random.next_u64(), sent, acknowledged, epoch }
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Acquire)
    }

    fn payload(&self, number: u64) -> BytesMut {
        let mut payload = BytesMut::new();
        payload.put_u64(self.id);
        payload.put_u64(number);
        // Payload sizes range from 16 bytes to 4 KiB.
        let size = 16 << (number % 9);
        payload.resize(size.max(16), b'.');
        payload
    }

    /// Returns the message number in `payload`. Fails if the payload is damaged or was not sent to this
    /// topic.
    pub(super) fn number(&self, payload: &[u8]) -> Result<u64> {
        let words = payload.first_chunk::<8>().zip(payload.get(8..).and_then(|rest| rest.first_chunk::<8>()));
        let Some((id, number)) = words else { bail!("a message of {} bytes", payload.len()) };
        let number = u64::from_be_bytes(*number);
        ensure!(u64::from_be_bytes(*id) == self.id, "message {number} of another topic, or of a deleted one");
        ensure!(number < self.sent.load(Ordering::Acquire), "message {number} was never sent");
        ensure!(payload == self.payload(number), "message {number} is damaged");
        Ok(number)
    }
}

/// The rate and amount that a producer publishes.
pub(super) struct Pace {
    /// Returns the messages per second for a given time since the start of the soak.
    pub(super) rate: Box<dyn Fn(Duration) -> f64 + Send + Sync>,
    /// Total number of messages. With `None`, the producer publishes until the stop signal.
    pub(super) total: Option<u64>,
    /// Approximate time after which the producer is replaced by a new one.
    pub(super) session: Duration,
}

/// Publishes until all messages have a receipt. Reports a problem and returns if no receipt arrives for
/// `STALL_TIMEOUT`.
pub(super) async fn produce(world: &World, stream: &Stream, pace: &Pace) {
    let mut pending = VecDeque::new();
    let mut backoff = BACKOFF_MIN;
    let mut last_success = world.clock.now();
    loop {
        let before = stream.acknowledged();
        let session = Session { world, stream, pace, pending: &mut pending };
        match session.run().await {
            Ok(true) => return,
            Ok(false) => last_success = world.clock.now(),
            Err(error) => {
                if stream.acknowledged() > before {
                    backoff = BACKOFF_MIN;
                    last_success = world.clock.now();
                }
                if world.clock.now() > last_success + STALL_TIMEOUT {
                    return world.problem(format!("{}: nothing can be published: {error:#}", stream.topic));
                }
                world.clock.sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }
}

struct Session<'a> {
    world: &'a World,
    stream: &'a Stream,
    pace: &'a Pace,
    /// Messages without a receipt, each with the time it was last sent. The queue outlives the session.
    pending: &'a mut VecDeque<(u64, Duration)>,
}

impl Session<'_> {
    /// Runs one producer from connect to disconnect. Returns whether all messages have been published.
    async fn run(mut self) -> Result<bool> {
        let clock = &self.world.clock;
        let stream = self.stream;
        let (mut connection, broker) = self.world.connect_to_owner(&stream.topic).await?;
        connection
            .open_producer(CommandProducer {
                topic: stream.topic.clone(),
                producer_id: PRODUCER,
                request_id: 1,
                producer_name: Some(format!("soak-{:x}", stream.id)),
                epoch: Some(stream.epoch.fetch_add(1, Ordering::Relaxed) + 1),
                ..Default::default()
            })
            .await?;
        count(&self.world.counts.sessions);
        for place in 0..self.pending.len() {
            self.pending[place].1 = clock.now();
            self.send(&mut connection, self.pending[place].0).await?;
        }
        let leave = clock.now() + self.world.about(self.pace.session);
        let mut due = clock.now();
        loop {
            let next = stream.sent.load(Ordering::Acquire);
            let is_done = match self.pace.total {
                Some(total) => next >= total,
                None => self.world.stop.is_triggered(),
            };
            let is_leaving = is_done || clock.now() > leave;
            if is_leaving && self.pending.is_empty() {
                return Ok(is_done);
            }
            if self.pending.front().is_some_and(|(_, at)| clock.now() > *at + RECEIPT_TIMEOUT) {
                bail!("no receipt within {RECEIPT_TIMEOUT:?}");
            }
            let may_send = !is_leaving && self.pending.len() < WINDOW;
            let wait = if may_send { due.saturating_sub(clock.now()) } else { POLL_INTERVAL };
            tokio::select! {
                biased;
                frame = connection.receive() => self.on_frame(&mut connection, &broker, frame?.command).await?,
                () = clock.sleep(wait) => if may_send {
                    let rate = (self.pace.rate)(clock.now()).max(0.1);
                    due = (due + Duration::from_secs_f64(1.0 / rate)).max(clock.now().saturating_sub(BEHIND_MAX));
                    stream.sent.store(next + 1, Ordering::Release);
                    self.pending.push_back((next, clock.now()));
                    self.send(&mut connection, next).await?;
                },
            }
        }
    }

    async fn send(&self, connection: &mut Connection, number: u64) -> Result<()> {
        let metadata = MessageMetadata {
            producer_name: format!("soak-{:x}", self.stream.id),
            sequence_id: number,
            publish_time: self.world.clock.unix_ms(),
            partition_key: Some((number % KEYS).to_string()),
            ..Default::default()
        };
        connection.publish_message(PRODUCER, &metadata, &self.stream.payload(number)).await
    }

    async fn on_frame(&mut self, connection: &mut Connection, broker: &str, command: Command) -> Result<()> {
        match command {
            Command::SendReceipt(receipt) => match self.pending.front() {
                Some((first, at)) if *first == receipt.sequence_id => {
                    self.world.record_latency(broker, self.world.clock.now().saturating_sub(*at));
                    self.stream.acknowledged.store(first + 1, Ordering::Release);
                    self.pending.pop_front();
                    count(&self.world.counts.acknowledged);
                }
                first => {
                    let topic = &self.stream.topic;
                    let number = receipt.sequence_id;
                    self.world
                        .problem(format!("{topic}: received a receipt for {number}, but expected {first:?}"));
                    bail!("a wrong receipt");
                }
            },
            Command::SendError(error) => bail!("SEND_ERROR {}", error.message),
            Command::CloseProducer(_) => bail!("CLOSE_PRODUCER"),
            Command::Ping(_) => connection.send(Command::Pong(Default::default())).await?,
            _ => {}
        }
        Ok(())
    }
}
