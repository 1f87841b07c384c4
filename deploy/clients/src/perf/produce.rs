//! Implements `magnetar perf produce`, with one task per producer and an equal share of the rate for each.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_common::Environment;
use tokio::task::JoinSet;

use super::pace::{Schedule, Timer, unix_nanos};
use super::stats::{Recorder, Shared};
use super::{Limits, Target, accept_move, report, stamp};
use crate::client::{Batching, Client, ClientError, Message, Producer, Receipt, Retry};

/// The settings of a `perf produce` run.
#[derive(Clone, Debug)]
pub struct ProduceConfig {
    pub target: Target,
    pub limits: Limits,
    /// Total rate of all producers in messages per second; 0 means unlimited.
    pub rate: f64,
    /// Payload size in bytes, at least 8.
    pub size: usize,
    /// Number of producers per topic or partition.
    pub producers: u32,
    /// Number of distinct keys, used round-robin; 0 means that messages have no key.
    pub keys: u64,
    pub batching: Batching,
    /// Maximum time between a batch's first message and the sending of the batch.
    pub batch_delay: Duration,
    /// Maximum number of messages per producer that are waiting for a receipt.
    pub max_outstanding: usize,
}

/// Publishes until a limit is reached or a stop signal arrives, then prints the summary.
pub async fn produce(client: &Client, config: ProduceConfig) -> anyhow::Result<()> {
    let left = Arc::new(AtomicU64::new(config.limits.messages.unwrap_or(u64::MAX)));
    let create = |topic: String| async move { client.producer::<u64>(&topic, config.batching).await };
    let producers = config.target.open(client, config.producers, create).await?;
    let count = producers.len() as f64;
    let start_ns = unix_nanos();
    let recorders = Shared::pool();
    let mut workers = JoinSet::new();
    for (number, producer) in producers.into_iter().enumerate() {
        // The producers' schedules are staggered so that their messages are evenly spaced at the total rate.
        let pace = (config.rate > 0.0).then(|| {
            let turn_ns = (number as f64 * 1e9 / config.rate) as u64;
            Schedule::new(start_ns + turn_ns, config.rate / count)
        });
        let recorder = recorders[workers.len() % recorders.len()].clone();
        let worker = Worker {
            client: client.clone(),
            retry: client.retry(config.limits.reconnect_timeout),
            producer,
            pace,
            left: left.clone(),
            template: filler(config.size, start_ns.wrapping_add(number as u64)),
            keys: config.keys,
            recorder,
            batch_due_ns: None,
            batch_delay_ns: u64::try_from(config.batch_delay.as_nanos()).unwrap_or(u64::MAX),
            max_outstanding: config.max_outstanding,
        };
        workers.spawn(worker.run());
    }
    let clock = Environment::system().clock;
    let figures = report::run(workers, &recorders, &clock, &config.target, config.limits).await?;
    report::print_summary(&config.target, "produce", &figures)
}

/// Returns pseudo-random payload bytes, so that compression cannot make the benchmark cheaper. Each producer needs its own
/// `seed`, because a bookie stores the equal payloads of different topics only once.
fn filler(size: usize, seed: u64) -> BytesMut {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..size)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state as u8
        })
        .collect()
}

/// One producer with its share of the rate.
struct Worker {
    client: Client,
    retry: Retry,
    /// The producer. Each message's token is its scheduled send time.
    producer: Producer<u64>,
    /// The send schedule, or `None` to send as fast as possible.
    pace: Option<Schedule>,
    /// Number of messages that remain to be sent, shared by all workers.
    left: Arc<AtomicU64>,
    template: BytesMut,
    keys: u64,
    recorder: Shared,
    /// Deadline for sending the open batch, or `None` if no batch is open.
    batch_due_ns: Option<u64>,
    batch_delay_ns: u64,
    max_outstanding: usize,
}

impl Worker {
    async fn run(mut self) -> anyhow::Result<()> {
        let timer = Timer::new()?;
        while self.send_due_messages()? {
            while let Some(receipt) = self.producer.try_receipt() {
                self.handle(receipt).await?;
            }
            let Some(wake_ns) = self.next_wake_ns() else {
                let receipt = self.producer.receipt().await;
                self.handle(receipt).await?;
                continue;
            };
            let delay = Duration::from_nanos(wake_ns.saturating_sub(unix_nanos()));
            tokio::select! {
                receipt = self.producer.receipt() => self.handle(receipt).await?,
                waited = timer.wait(delay) => waited?,
            }
        }
        self.producer.flush();
        while self.producer.outstanding() > 0 {
            let receipt = self.producer.receipt().await;
            self.handle(receipt).await?;
        }
        accept_move(self.producer.close(drop).await)
    }

    /// Records a receipt, or reconnects and resends. The pause then counts towards the latency of each delayed message.
    async fn handle(&mut self, receipt: Result<Receipt<u64>, ClientError>) -> Result<(), ClientError> {
        let Self { client, retry, producer, .. } = self;
        match receipt {
            Ok(receipt) => {
                retry.reset();
                self.record(receipt);
            }
            Err(cause) if cause.is_interruption() => {
                retry.reconnect(cause, producer, client).await?;
                if producer.outstanding() == 0 {
                    retry.reset();
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends every due message that fits within the in-flight limit. Returns `false` once the total message
    /// limit is reached.
    fn send_due_messages(&mut self) -> anyhow::Result<bool> {
        let now_ns = unix_nanos();
        while self.has_capacity() {
            let due_ns = match &mut self.pace {
                None => now_ns,
                Some(pace) if pace.next_due_ns() > now_ns => break,
                Some(pace) => pace.take(now_ns).unwrap_or(now_ns),
            };
            let claimed =
                self.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            let Ok(left) = claimed else { return Ok(false) };
            let key = left.checked_rem(self.keys).map(|key| key.to_string());
            let message = Message { payload: self.payload(due_ns), key };
            self.producer.send(message, due_ns)?;
            if self.producer.waiting() == 0 {
                self.batch_due_ns = None;
            } else if self.batch_due_ns.is_none() || self.producer.waiting() == 1 {
                self.batch_due_ns = Some(now_ns.saturating_add(self.batch_delay_ns));
            }
        }
        // At the in-flight limit no further message can join the batch, so waiting for its deadline would
        // only stall.
        if self.batch_due_ns.is_some_and(|due_ns| due_ns <= now_ns || !self.has_capacity()) {
            self.producer.flush();
            self.batch_due_ns = None;
        }
        Ok(true)
    }

    fn has_capacity(&self) -> bool {
        self.producer.outstanding() < self.max_outstanding
    }

    /// Returns the next time at which a message or batch is due, or `None` if the worker can only wait for a
    /// receipt.
    fn next_wake_ns(&self) -> Option<u64> {
        let send_ns = match &self.pace {
            Some(pace) if self.has_capacity() => Some(pace.next_due_ns()),
            _ => None,
        };
        match (send_ns, self.batch_due_ns) {
            (Some(send_ns), Some(batch_ns)) => Some(send_ns.min(batch_ns)),
            (one, other) => one.or(other),
        }
    }

    fn payload(&mut self, due_ns: u64) -> Bytes {
        stamp(&mut self.template, due_ns);
        Bytes::copy_from_slice(&self.template)
    }

    fn record(&self, receipt: Receipt<u64>) {
        let size = self.template.len() as u64;
        self.recorder.with(|into| count(into, &receipt, size));
    }
}

/// Records the messages of a receipt, with latency measured from each message's scheduled send time.
fn count(into: &mut Recorder, receipt: &Receipt<u64>, size: u64) {
    let now_ns = unix_nanos();
    for due_ns in &receipt.tokens {
        into.record(size, Some(now_ns.saturating_sub(*due_ns)));
    }
}
