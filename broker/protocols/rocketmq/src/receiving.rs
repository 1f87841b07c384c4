//! Repeats a pull or a pop until it finds messages or its time is up.
//!
//! A request reads only while it has one of its connection's turns, and waits without one. A client that does not take
//! its responses therefore makes the broker hold only a few of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select_all};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::Client;
use crate::calls::{Answer, Bounds, GroupWork, Pop, Pull, Pulled};
use crate::failure::{Kind, Outcome};
use crate::positions::Positions;

const TURNS: usize = 8;
/// Maximum number of queues in which a group is started at once.
const STARTS_AT_A_TIME: usize = 32;
/// Maximum number of groups that a connection remembers as started.
const STARTED_MAX: usize = 256;
/// The memory that is charged for a read before its size is known.
const RESERVED_BYTES: usize = 512 << 10;
const WAIT_MAX: Duration = Duration::from_secs(60);
pub(crate) const COUNT_MAX: usize = 1_024;
pub(crate) const INVISIBLE_MAX: Duration = Duration::from_secs(12 * 3_600);

/// The permission to hold one response with messages. Drop it when the response has left.
pub(crate) struct Turn {
    _permit: OwnedSemaphorePermit,
    /// The memory for the read. The connection releases it when it charges the response as its output.
    pub(crate) reserved: Charge,
}

/// The state that the pulls and pops of one connection share.
pub(crate) struct Receiver {
    turns: Arc<Semaphore>,
    /// The topics and groups that this connection has given an offset in every queue.
    started: Mutex<BTreeSet<(TopicName, String)>>,
    /// Ends all waits, because the connection is closing.
    pub(crate) closing: Signal,
    pub(crate) positions: Positions,
}

pub(crate) struct PullResult {
    pub(crate) status: Pulled,
    pub(crate) next: u64,
    pub(crate) bounds: Bounds,
    pub(crate) messages: Bytes,
}

impl Receiver {
    pub(crate) fn new() -> Receiver {
        Receiver {
            turns: Arc::new(Semaphore::new(TURNS)),
            started: Mutex::default(),
            closing: Signal::new(),
            positions: Positions::default(),
        }
    }

    /// Waits for a turn and for memory. While that is scarce, a turn takes the place of all others.
    pub(crate) async fn turn(&self, client: &Client) -> Turn {
        let account = client.session.account();
        let count = if account.is_scarce(Purpose::Responses) { TURNS as u32 } else { 1 };
        let permit = Arc::clone(&self.turns).acquire_many_owned(count).await;
        account.wait_for_room(Purpose::Responses).await;
        let reserved = account.charge(Purpose::Responses, RESERVED_BYTES);
        Turn { _permit: permit.expect("the semaphore is never closed"), reserved }
    }

    pub(crate) async fn pull(
        &self,
        client: &Client,
        partition: &TopicName,
        group: &str,
        mut pull: Pull,
        wait: Duration,
    ) -> Outcome<(PullResult, Turn)> {
        let rocketmq = &client.rocketmq;
        let topic = partition.without_partition();
        let deadline = rocketmq.now() + wait.min(WAIT_MAX);
        loop {
            let turn = self.turn(client).await;
            client.check_puller(&topic, group).await?;
            let is_limited = client.is_limited_in(&topic).await;
            if is_limited {
                // The consumer also commits with a request of its own, which is checked.
                pull.commit = None;
            }
            if rocketmq.state.draining.is_triggered() {
                // The other brokers no longer count this broker's consumers, and give their queues to others.
                return Err(Kind::Unavailable.because("the broker is shutting down"));
            }
            let reply = rocketmq.ask_for(partition, group, GroupWork::Pull(pull.clone())).await?;
            let Answer::Pulled { status, next, bounds } = reply.answer else { return reply.unexpected() };
            if status != Pulled::NothingNew || rocketmq.now() >= deadline || self.closing.is_triggered() {
                if is_limited {
                    client.check_pulled(&topic, reply.payload.clone()).await?;
                }
                return Ok((PullResult { status, next, bounds, messages: reply.payload }, turn));
            }
            drop(turn);
            // The offset is older than any that the consumer commits while the pull waits.
            pull.commit = None;
            self.wait(client, std::slice::from_ref(partition), group, Some(next), deadline).await?;
        }
    }

    /// Pops from the first of the partitions that has messages, starting at a random one.
    pub(crate) async fn pop(
        &self,
        client: &Client,
        mut partitions: Vec<TopicName>,
        group: &str,
        pop: Pop,
        wait: Duration,
    ) -> Outcome<(Bytes, Turn)> {
        let rocketmq = &client.rocketmq;
        let topic = partitions[0].without_partition();
        let deadline = rocketmq.now() + wait.min(WAIT_MAX);
        let first = rocketmq.service.random.next_u64() as usize % partitions.len();
        partitions.rotate_left(first);
        if !pop.starts_at_oldest && partitions.len() > 1 {
            Box::pin(self.start_everywhere(client, &partitions, group)).await?;
        }
        loop {
            let turn = self.turn(client).await;
            client.check_consumer(&topic, group).await?;
            // A partition that is unavailable must not keep the consumer from the others.
            let mut failure = None;
            for partition in &partitions {
                match rocketmq.ask_for(partition, group, GroupWork::Pop(pop.clone())).await {
                    Ok(reply) if !reply.payload.is_empty() => return Ok((reply.payload, turn)),
                    Ok(_) => {}
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(failure) = failure {
                return Err(failure);
            }
            if rocketmq.now() >= deadline || self.closing.is_triggered() {
                return Ok((Bytes::new(), turn));
            }
            drop(turn);
            let ready = self.wait(client, &partitions, group, None, deadline).await?;
            partitions.rotate_left(ready);
        }
    }

    /// Gives a group an offset in each queue at its first pop. It would otherwise skip what a queue gets before the group
    /// first pops there.
    async fn start_everywhere(&self, client: &Client, partitions: &[TopicName], group: &str) -> Outcome {
        let key = (partitions[0].without_partition(), group.to_owned());
        if self.started.lock().contains(&key) {
            return Ok(());
        }
        client.check_consumer(&key.0, group).await?;
        let mut is_complete = true;
        for some in partitions.chunks(STARTS_AT_A_TIME) {
            let start = GroupWork::Wait { offset: None, timeout: Duration::ZERO };
            let starts =
                some.iter().map(|partition| client.rocketmq.ask_for(partition, group, start.clone()));
            is_complete &= join_all(starts).await.iter().all(Result::is_ok);
        }
        if !is_complete {
            // The pop reports a queue that is unavailable, and the next pop starts the group there.
            return Ok(());
        }
        let mut started = self.started.lock();
        if started.len() >= STARTED_MAX {
            started.clear();
        }
        started.insert(key);
        Ok(())
    }

    /// Waits until one of the partitions may have something, and returns its index.
    async fn wait(
        &self,
        client: &Client,
        partitions: &[TopicName],
        group: &str,
        offset: Option<u64>,
        deadline: Duration,
    ) -> Outcome<usize> {
        let timeout = deadline.saturating_sub(client.rocketmq.now());
        let waits = Vec::from_iter(partitions.iter().map(|partition| {
            Box::pin(client.rocketmq.ask_for(partition, group, GroupWork::Wait { offset, timeout }))
        }));
        tokio::select! {
            biased;
            (waited, index, _) = select_all(waits) => waited.map(|_| index),
            () = self.closing.triggered() => Ok(0),
        }
    }
}
