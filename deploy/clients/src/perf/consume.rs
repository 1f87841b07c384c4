//! Implements `magnetar perf consume`, with one task per consumer. Every message is acknowledged.
//!
//! The only thing shared with the producer side is the timestamp in each payload.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::OptionFuture;
use magnetar_common::clock::SharedClock;
use magnetar_common::{Environment, telemetry};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::pace::unix_nanos;
use super::stats::Shared;
use super::{Limits, Target, accept_move, age_ns, report};
use crate::client::{Client, Consumer, SubType, Subscribe};

/// Time for which acknowledgements are grouped before they are sent, as in the official clients.
const ACK_DELAY: Duration = Duration::from_millis(100);

/// The settings of a `perf consume` run.
#[derive(Clone, Debug)]
pub struct ConsumeConfig {
    pub target: Target,
    pub limits: Limits,
    pub subscription: String,
    pub kind: SubType,
    pub from_earliest: bool,
    /// Number of consumers per topic or partition.
    pub consumers: u32,
    /// Receiver queue size of each consumer, in messages.
    pub queue: u32,
}

/// The state that the workers of a run share.
#[derive(Default)]
struct Progress {
    received: AtomicU64,
    /// Wakes the workers whose topics have no more messages, once the wanted number has been received.
    finished: Notify,
}

/// Consumes until a limit is reached or a stop signal arrives, then prints the summary.
pub async fn consume(client: &Client, config: ConsumeConfig) -> anyhow::Result<()> {
    let clock = Environment::system().clock;
    let progress = Arc::new(Progress::default());
    let recorders = Shared::pool();
    let mut workers = JoinSet::new();
    let subscribe = |topic| {
        client.consumer(Subscribe {
            topic,
            subscription: config.subscription.clone(),
            kind: config.kind,
            from_earliest: config.from_earliest,
            queue: config.queue,
            confirms_acks: false,
        })
    };
    for consumer in config.target.open(client, config.consumers, subscribe).await? {
        let recorder = recorders[workers.len() % recorders.len()].clone();
        workers.spawn(work(
            client.clone(),
            consumer,
            clock.clone(),
            recorder,
            progress.clone(),
            config.limits,
        ));
    }
    telemetry::say("receiving");
    let figures = report::run(workers, &recorders, &clock, &config.target, config.limits).await?;
    report::print_summary(&config.target, "consume", &figures)
}

/// Receives messages until all workers together have received the wanted number.
async fn work(
    client: Client,
    mut consumer: Consumer,
    clock: SharedClock,
    recorder: Shared,
    progress: Arc<Progress>,
    limits: Limits,
) -> anyhow::Result<()> {
    // The acknowledgement timer runs only after a message arrives, because there may be thousands of idle
    // consumers.
    let mut acks_due = None;
    let mut finished = pin!(progress.finished.notified());
    while limits.messages.is_none_or(|wanted| progress.received.load(Ordering::Relaxed) < wanted) {
        let entry = tokio::select! {
            entry = consumer.receive() => entry,
            Some(()) = OptionFuture::from(acks_due.as_mut()) => {
                consumer.flush_acks();
                acks_due = None;
                continue;
            }
            () = &mut finished => break,
        };
        let entry = match entry {
            Err(cause) if cause.is_interruption() => {
                let mut retry = client.retry(limits.reconnect_timeout);
                retry.resubscribe(cause, &mut consumer, &client).await?;
                continue;
            }
            entry => entry?,
        };
        let now_ns = unix_nanos();
        let handed = recorder.with(|into| {
            entry.hand_over(u64::MAX, |message| {
                into.record(message.payload.len() as u64, age_ns(&message.payload, now_ns));
                Ok::<_, Infallible>(())
            })
        });
        consumer.ack(handed.ack);
        acks_due.get_or_insert_with(|| clock.sleep(ACK_DELAY));
        progress.received.fetch_add(handed.count, Ordering::Relaxed);
    }
    progress.finished.notify_waiters();
    accept_move(consumer.close().await)
}
