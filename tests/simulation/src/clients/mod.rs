//! Clients that speak the real wire protocols and record what they observe.
//!
//! They behave as the official clients do: they look topics up, reconnect, and resend whatever has no receipt.

pub(crate) mod admin;
pub(crate) mod kafka;
pub(crate) mod operations;
pub(crate) mod pulsar;

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::history::{Event, History, Message};
use crate::plan::{Plan, ProducerPlan, StepId};
use crate::world::{now, sleep, within};

/// The time after which a client gives up on a request and reconnects.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of different message keys.
const KEYS: usize = 5;

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Faults and operations happen, and consumers hesitate.
    Turbulent,
    /// All messages are stored. Consumers acknowledge everything, and Kafka's consumers stop at the end.
    Draining,
}

/// The state that all clients of a run share.
pub(crate) struct Context {
    pub(crate) plan: Arc<Plan>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) history: Arc<History>,
    pub(crate) phase: watch::Sender<Phase>,
}

impl Context {
    fn is_draining(&self) -> bool {
        *self.phase.borrow() == Phase::Draining
    }
}

/// A failure after which a client reconnects. The text is only for the log.
#[derive(Debug)]
struct Retry(String);

impl<E: std::error::Error> From<E> for Retry {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

impl Retry {
    async fn back_off(self, dice: &Dice) {
        tracing::debug!("a client reconnects: {}", self.0);
        sleep(dice.millis(10..=1_000)).await;
    }
}

/// Runs `request` with the clients' timeout.
async fn in_time<T>(request: impl Future<Output = Result<T, Retry>>) -> Result<T, Retry> {
    within(REQUEST_TIMEOUT, request).await.unwrap_or_else(|| Err(Retry("the request timed out".into())))
}

/// A connection with unbounded buffers, so that a client never blocks on a write while the broker waits for it to read.
struct Socket {
    stream: Stream,
    input: BytesMut,
    output: BytesMut,
}

impl Socket {
    async fn connect(context: &Context, address: &str) -> Result<Self, Retry> {
        let network = context.cluster.world.network(&context.cluster.clients);
        let stream = in_time(async { Ok(network.connect(address).await?) }).await?;
        Ok(Self { stream, input: BytesMut::new(), output: BytesMut::new() })
    }

    /// Writes pending output until some input has arrived. This method is cancel-safe.
    async fn exchange(&mut self) -> Result<(), Retry> {
        loop {
            self.input.reserve(4 << 10);
            tokio::select! {
                biased;
                written = self.stream.writer.write_buf(&mut self.output), if !self.output.is_empty() => {
                    written?;
                }
                read = self.stream.reader.read_buf(&mut self.input) => {
                    return if read? == 0 { Err(Retry("the broker closed the connection".into())) } else { Ok(()) };
                }
            }
        }
    }
}

/// The application behind a producer, which hands it bursts of messages over the duration of the plan.
struct Application {
    step: StepId,
    /// The number of messages that have been created.
    created: u32,
    total: u32,
    payload_bytes_max: usize,
    pause_max_ms: u64,
    next_burst: Duration,
}

impl Application {
    fn new(context: &Context, step: StepId, plan: &ProducerPlan) -> Self {
        Self {
            step,
            created: 0,
            total: plan.messages,
            payload_bytes_max: plan.payload_bytes_max,
            pause_max_ms: context.plan.duration.as_millis() as u64 * 12 / u64::from(plan.messages),
            next_burst: now(),
        }
    }

    fn is_finished(&self) -> bool {
        self.created >= self.total
    }

    /// Returns the keys of the next burst of messages, and schedules the burst after it.
    fn burst(&mut self, dice: &Dice) -> Vec<String> {
        self.next_burst = now() + dice.millis(0..=self.pause_max_ms);
        (0..dice.between(1..=10)).map(|_| format!("key-{}", dice.index(KEYS))).collect()
    }

    /// Creates a message and records it as sent.
    fn create(
        &mut self,
        context: &Context,
        dice: &Dice,
        key: &str,
        not_before: Option<Duration>,
    ) -> (Message, bytes::Bytes) {
        let message = Message { producer: self.step, number: self.created };
        self.created += 1;
        context.history.record(Event::Sent { message, not_before });
        (message, message.payload(key, dice.index(self.payload_bytes_max)))
    }
}
