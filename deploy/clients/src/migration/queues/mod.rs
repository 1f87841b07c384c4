//! Moves the backlog of ActiveMQ's or RabbitMQ's queues, as a consumer there and a producer here.
//!
//! A message is acknowledged at the source only after Magnetar has confirmed it. The source's queues are therefore the only
//! state, and the command can be interrupted and repeated. This module must never decode a message's body.

mod activemq;
mod endpoint;
mod rabbitmq;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::FutureExt;
use magnetar_common::text::{count, printable};
use magnetar_tools::admin::Rest;
use magnetar_tools::output;
use magnetar_tools::signals::StopSignals;
use serde::Serialize;

use self::activemq::ActiveMq;
use self::endpoint::Protocol;
pub use self::endpoint::{Endpoint, Side};
use self::rabbitmq::RabbitMq;

/// Maximum number and size of the messages that are stored together. A crash can duplicate one such batch.
const BATCH_MAX: u16 = 250;
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The size from which a message is stored by itself, because a refusal for its size ends the connection.
const LARGE_BYTES: usize = 64 << 10;
/// Number of refused large messages after which the rest of their queue is left too.
const REFUSED_MAX: usize = 100;
/// Maximum number of passes over the queues. A pass can cause dead letters in a queue that it has finished or not listed.
const PASSES_MAX: usize = 3;
/// The silence after which the source is asked whether a queue is empty. It grows while a queue keeps its messages back.
const IDLE_TIME: Duration = Duration::from_millis(250);
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// A connection to the source or to Magnetar.
trait QueueClient: Sized {
    type Message;
    /// The text for messages that go back to the source.
    const RETURNED: &str;

    async fn connect(endpoint: &Endpoint) -> Result<Self>;

    /// Returns `None` if a queue is empty, and otherwise the text for the case that it delivers nothing.
    async fn remainder(&mut self, queue: &str) -> Result<Option<String>>;

    /// Returns a queue's next messages with their sizes: at most `count`, and about [`BATCH_BYTES_MAX`]. Returns none if the queue
    /// has had none for `idle_time`. A connection takes from one queue only.
    async fn take(
        &mut self,
        queue: &str,
        count: u16,
        idle_time: Duration,
    ) -> Result<Vec<(Self::Message, usize)>>;

    fn acknowledge(&mut self, message: &Self::Message) -> Result<()>;

    /// Sends the acknowledgements.
    async fn flush(&mut self) -> Result<()>;

    /// Returns once the source has seen all acknowledgements, and has taken the other messages back.
    async fn close(self) -> Result<()>;

    /// Fails unless a queue can take messages.
    async fn prepare(&mut self, queue: &str) -> Result<()>;

    /// Sends the messages, and adds the index of each confirmed one to `stored`, also if others fail.
    async fn store(&mut self, queue: &str, batch: &[&Self::Message], stored: &mut Vec<usize>) -> Result<()>;
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    queues: Vec<QueueOutcome>,
    was_interrupted: bool,
}

#[derive(Serialize)]
struct QueueOutcome {
    queue: String,
    moved: u64,
    /// The reason why the source's queue is not known to be empty.
    problem: Option<String>,
}

impl Outcome {
    /// Fails unless every queue was found empty in the end.
    pub fn check(&self) -> Result<()> {
        ensure!(!self.was_interrupted, "the move was interrupted; run the command again to go on");
        let unfinished = self.queues.iter().filter(|queue| queue.problem.is_some()).count();
        ensure!(
            unfinished == 0,
            "{unfinished} of {} queues may still have messages at the source",
            self.queues.len()
        );
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>13}  QUEUE", "MOVED")?;
        for QueueOutcome { queue, moved, .. } in &self.queues {
            write!(f, "\n{:>13}  {}", count(*moved), printable(queue))?;
        }
        for QueueOutcome { queue, problem, .. } in &self.queues {
            if let Some(problem) = problem {
                write!(f, "\nproblem: queue {}: {}", printable(queue), printable(problem))?;
            }
        }
        Ok(())
    }
}

/// Moves the named queues, or else all that the source lists. RabbitMQ lists them only in its management API.
pub async fn run(from: &Endpoint, to: &Endpoint, names: Vec<String>, api: Option<Rest>) -> Result<Outcome> {
    ensure!(from.protocol == to.protocol, "--from and --to must both be OpenWire's URLs, or both AMQP's");
    ensure!(api.is_none() || from.protocol == Protocol::Amqp, "--source-api is only for RabbitMQ");
    if from.protocol == Protocol::OpenWire {
        let list = async || activemq::select(from, &names).await;
        return move_all::<ActiveMq>(from, to, list).await;
    }
    ensure!(
        api.is_some() || !names.is_empty(),
        "give RabbitMQ's management URL with --source-api, or name queues with --queue"
    );
    let api = api.map(Arc::new);
    let list = async || match &api {
        Some(api) => rabbitmq::list(from, Arc::clone(api)).await,
        None => Ok(names.clone()),
    };
    move_all::<RabbitMq>(from, to, list).await
}

async fn move_all<C: QueueClient>(
    from: &Endpoint,
    to: &Endpoint,
    list: impl AsyncFn() -> Result<Vec<String>>,
) -> Result<Outcome> {
    // A wrong address or login is reported once, and not for each queue.
    C::connect(from).await?.close().await?;
    C::connect(to).await?.close().await?;
    let signals = Some(StopSignals::install()?);
    let mut mover =
        Mover { from, to, signals, status: output::Status::default(), place: String::new(), moved: 0 };
    let mut queues = BTreeMap::<String, QueueOutcome>::new();
    for _ in 0..PASSES_MAX {
        let names = list().await?;
        let mut has_found_messages = false;
        for (number, queue) in (1..).zip(&names) {
            let new = QueueOutcome { queue: queue.clone(), moved: 0, problem: None };
            let known = queues.entry(queue.clone()).or_insert(new);
            if known.problem.is_some() {
                continue;
            }
            mover.place = format!("queue {number} of {}, {}", names.len(), printable(queue));
            match mover.move_queue::<C>(queue).await {
                Ok(had_messages) => has_found_messages |= had_messages,
                Err(error) => known.problem = Some(format!("{error:#}")),
            }
            known.moved += std::mem::take(&mut mover.moved);
            if mover.signals.is_none() {
                return Ok(Outcome { queues: queues.into_values().collect(), was_interrupted: true });
            }
        }
        if !has_found_messages {
            break;
        }
    }
    Ok(Outcome { queues: queues.into_values().collect(), was_interrupted: false })
}

struct Mover<'a> {
    from: &'a Endpoint,
    to: &'a Endpoint,
    /// The listeners for signals, until one has arrived.
    signals: Option<StopSignals>,
    status: output::Status,
    /// The current queue as the status line names it, and the number of its moved messages.
    place: String,
    moved: u64,
}

impl Mover<'_> {
    fn check_signals(&mut self) -> Result<()> {
        if let Some(signals) = self.signals.take_if(|signals| signals.received().now_or_never().is_some()) {
            signals.exit_on_second_signal();
        }
        ensure!(self.signals.is_some(), "the move was interrupted");
        Ok(())
    }

    /// Returns whether the queue had messages. Each round has a new connection, so the queue is judged while this command holds
    /// none of them.
    async fn move_queue<C: QueueClient>(&mut self, queue: &str) -> Result<bool> {
        let mut idle_time = IDLE_TIME;
        let mut had_messages = false;
        loop {
            self.check_signals()?;
            let mut source = C::connect(self.from).await?;
            let Some(remainder) = source.remainder(queue).await? else {
                return source.close().await.map(|()| had_messages);
            };
            had_messages = true;
            if idle_time > IDLE_TIME_MAX {
                source.close().await?;
                bail!(remainder);
            }
            let moved_before = self.moved;
            let transferred = self.transfer(&mut source, queue, idle_time).await;
            let closed = source.close().await;
            transferred.and(closed)?;
            idle_time = if self.moved == moved_before { 4 * idle_time } else { IDLE_TIME };
        }
    }

    async fn open_target<C: QueueClient>(&self, queue: &str) -> Result<C> {
        let mut target = C::connect(self.to).await?;
        target.prepare(queue).await?;
        Ok(target)
    }

    /// Moves messages until none has arrived for `idle_time`. The first batches are small, because a message that goes back to
    /// the source can count against a delivery limit there.
    async fn transfer<C: QueueClient>(
        &mut self,
        source: &mut C,
        queue: &str,
        idle_time: Duration,
    ) -> Result<()> {
        let mut target = self.open_target::<C>(queue).await?;
        let mut refusals = Vec::new();
        let mut batch_max = 1;
        loop {
            self.status.show(&format!("{}: {} messages moved", self.place, count(self.moved)));
            self.check_signals()?;
            let batch = source.take(queue, batch_max, idle_time).await?;
            if batch.is_empty() {
                target.close().await?;
                return refusals.into_iter().next().map_or(Ok(()), Err);
            }
            for part in batch.chunk_by(|(_, one), (_, next)| *one.max(next) < LARGE_BYTES) {
                let messages = Vec::from_iter(part.iter().map(|(message, _)| message));
                let mut stored = Vec::new();
                let outcome = target.store(queue, &messages, &mut stored).await;
                for index in stored {
                    source.acknowledge(messages[index])?;
                    self.moved += 1;
                }
                source.flush().await?;
                let Err(error) = outcome else { continue };
                let error = error.context(C::RETURNED);
                if part[0].1 < LARGE_BYTES || refusals.len() == REFUSED_MAX {
                    return Err(error);
                }
                refusals.push(error);
                target = self.open_target(queue).await?;
            }
            batch_max = BATCH_MAX.min(2 * batch_max);
        }
    }
}
