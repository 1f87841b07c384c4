//! Runs the task of one coordinator, which replays the shard, then serves requests and appends their records.
//!
//! The task stops at the first failed write, and when its topic closes. The state machine is then discarded
//! together with all unsent responses, so no client ever sees state that is not durable.

use std::collections::VecDeque;

use magnetar_broker_message::keyed;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::Isolation;
use magnetar_broker_topic::{ConnectionId, Handle, Read, Timer, TopicError};
use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::shutdown::Signal;
use magnetar_proto_base::ids::Position;
use tokio::sync::mpsc;

use super::handle::Request;
use super::machine::{Answer, StateMachine, UnknownRecord};
use crate::client::{ClientError, Producer, ProducerEvent};

/// Maximum size of the records that are not yet durable. No request is served while the limit is reached.
const PENDING_BYTES_MAX: usize = 8 << 20;

/// The reason why a coordinator stopped although its topic was not closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Append(#[from] ClientError),
    #[error("entry {0} holds an unknown record; only brokers may write to this topic")]
    UnknownRecord(Position),
}

pub(super) async fn run<M: StateMachine>(
    mut machine: M,
    topic: Handle,
    connection: ConnectionId,
    mut requests: mpsc::Receiver<Request<M>>,
    read_scope: impl Future<Output = Result<(), LoadError>>,
    loaded: Signal,
    has_lease: impl Fn() -> bool,
    clock: SharedClock,
) -> Result<(), Failure> {
    // The topic must assign indexes before the first append.
    topic.index().await?;
    let (sender, mut events) = mpsc::unbounded_channel();
    let budget = ByteBudget::new(PENDING_BYTES_MAX);
    let mut producer = Producer::internal(topic.clone(), connection, keyed::FORMAT, budget, sender).await?;
    replay(&mut machine, &topic, &clock).await?;
    // Only a read after the replay is sure to see every number of shards under which a predecessor has passed names on.
    read_scope.await?;
    set_time(&mut machine, &clock);
    machine.finish_restore();
    loaded.trigger();

    // Entries are counted from 1, and `durable <= appended`. Each response waits for the last entry that was
    // appended before it.
    let mut appended = 0;
    let mut durable = 0;
    let mut answers = VecDeque::<(u64, Answer)>::new();
    let mut timer = Timer::new(clock.clone());
    loop {
        let outbox = machine.outbox();
        if outbox.records.is_empty() && !outbox.answers.is_empty() && !has_lease() {
            outbox.records.extend(M::idle_key().map(|key| (key, None)));
        }
        for entry in keyed::encode(std::mem::take(&mut outbox.records), outbox.now_ms) {
            appended += 1;
            producer.send(appended, entry).await;
        }
        answers.extend(machine.outbox().answers.drain(..).map(|answer| (appended, answer)));
        while let Some((_, answer)) = answers.pop_front_if(|(needed, _)| *needed <= durable) {
            answer();
        }
        timer.set(Some(machine.deadline()));
        tokio::select! {
            biased;
            event = events.recv() => match event {
                Some(ProducerEvent::Outcome { tag, result }) => {
                    result?;
                    assert_eq!(tag, durable + 1, "entries become durable in order");
                    durable = tag;
                }
                Some(ProducerEvent::Closed { .. }) | None => return Ok(()),
            },
            () = timer.expired() => {
                set_time(&mut machine, &clock);
                machine.on_timer();
            }
            Some(request) = requests.recv() => {
                set_time(&mut machine, &clock);
                request(&mut machine);
            }
        }
    }
}

fn set_time(machine: &mut impl StateMachine, clock: &SharedClock) {
    let outbox = machine.outbox();
    outbox.now = clock.now();
    outbox.now_ms = clock.unix_ms();
}

async fn replay(machine: &mut impl StateMachine, topic: &Handle, clock: &SharedClock) -> Result<(), Failure> {
    let mut reader = topic.index_reader().await?;
    let bounds = reader.bounds().ok_or_else(TopicError::closed)?;
    let mut next = bounds.start;
    while next < bounds.end {
        match reader.read(next, keyed::ENTRY_BYTES, Isolation::Uncommitted).await? {
            Read::Entries(entries) => {
                for entry in entries {
                    next = entry.end_index();
                    // A marker stands for records whose loss an operator has accepted.
                    if entry.summary.marker_type.is_some_and(|kind| kind >= 0) {
                        continue;
                    }
                    let unknown = |UnknownRecord| Failure::UnknownRecord(entry.position);
                    for (key, value) in keyed::decode(&entry).ok_or(UnknownRecord).map_err(unknown)? {
                        machine.restore(key, value).map_err(unknown)?;
                    }
                }
            }
            Read::Gap(end) => next = end,
            Read::Wait(until) => clock.sleep(until.saturating_sub(clock.now())).await,
        }
    }
    Ok(())
}
