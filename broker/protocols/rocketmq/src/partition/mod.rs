//! Does the work on a partition that this broker owns, for the clients of all brokers.
//!
//! A partition is open while clients use it. One task stores its groups' offsets, and closes it when it is idle or has
//! moved. This module must never depend on a client's protocol.

mod group;
mod locks;
mod popping;
mod reading;
mod searches;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_core::scheduler::{self, Arrivals, Log, Release, Schedule};
use magnetar_broker_core::service::DEAD_LETTER_SUBSCRIPTION;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_metadata::namespace::internal_topics::PARKED_TOPIC;
use magnetar_broker_topic::accounts::Account;
use magnetar_broker_topic::{Acks, Converter, Handle, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(crate) use self::group::Activity;
use self::group::Group;
use crate::calls::{Answer, Bounds, GroupWork, Pulled, Reply, Work};
use crate::failure::{Kind, Outcome};
use crate::{RocketMqBroker, holding, names};

const TICK: Duration = Duration::from_secs(1);
/// Number of ticks without work after which a partition is closed.
const IDLE_TICKS_MAX: u32 = 60;
/// Maximum number of groups that use one partition at a time.
const GROUPS_MAX: usize = 10_000;
/// Timeout of the write with which a broker without a lease confirms that it still has a partition.
const OWNERSHIP_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The open partitions of this broker.
#[derive(Default)]
pub(crate) struct Registry {
    open: Mutex<BTreeMap<TopicName, Arc<Partition>>>,
    opening: KeyedLocks<TopicName, ()>,
    /// Wakes the pulls that wait for an implicit topic when one is created.
    created: Notify,
}

pub(crate) struct Partition {
    pub(crate) name: TopicName,
    pub(crate) topic: Handle,
    bounds: watch::Receiver<magnetar_broker_topic::Bounds>,
    account: Account,
    converter: Converter,
    writer: writer::Writer,
    readers: reading::Readers,
    groups: Mutex<BTreeMap<String, Arc<Group>>>,
    locks: locks::Locks,
    searches: searches::Claims,
    /// The held messages, if the partition is a holding log.
    schedule: Option<Box<Schedule>>,
    arrivals: Arrivals,
    is_used: AtomicBool,
}

impl Registry {
    pub(crate) fn clear(&self) {
        self.open.lock().clear();
    }

    pub(crate) fn get(&self, name: &TopicName) -> Option<Arc<Partition>> {
        self.open.lock().get(name).filter(|partition| !partition.topic.is_closed()).cloned()
    }
}

/// Creates the subscription that keeps a topic's dead letters until an administrator replays or skips them.
async fn keep_for_replay(topic: &Handle) -> Result<(), TopicError> {
    match topic.copy_subscription(DEAD_LETTER_SUBSCRIPTION, StartPosition::Earliest, Default::default()).await
    {
        Err(TopicError::Exists(_)) => Ok(()),
        created => created,
    }
}

impl RocketMqBroker {
    pub(crate) async fn work_here(&self, name: &TopicName, work: &Work, payload: &Bytes) -> Outcome<Reply> {
        let mut open = self.state.partitions.get(name);
        if let Some(partition) = &open
            && !self.service.ownership.is_owned(name)
            && !partition.may_serve_without_lease(self, work).await?
        {
            open = None;
        }
        let partition = match open {
            Some(partition) => partition,
            None => match Box::pin(self.open_for(name, work)).await? {
                Ok(partition) => partition,
                Err(reply) => return Ok(reply),
            },
        };
        partition.is_used.store(true, Ordering::Relaxed);
        if matches!(work, Work::Release(_)) && name.without_partition().local() == PARKED_TOPIC {
            Box::pin(keep_for_replay(&partition.topic)).await?;
        }
        match work {
            Work::Append => partition.begin_append(self, payload.clone(), None).await?.await.map(Reply::from),
            Work::OfGroup(group, work) => {
                let group = partition.group(group)?;
                group.work(self, &partition, work).await
            }
            other => Box::pin(partition.work(self, other)).await,
        }
    }

    /// Opens a partition, or returns the reply for an implicit topic that has no message yet.
    async fn open_for(&self, name: &TopicName, work: &Work) -> Outcome<Result<Arc<Partition>, Reply>> {
        let created = self.state.partitions.created.notified();
        let is_append = matches!(work, Work::Append | Work::Release(_));
        let log = Log::of(name);
        let missing = match self.open(name, if is_append { Purpose::Publish } else { Purpose::Read }).await {
            Err(failure) if failure.kind == Kind::NoTopic && (log.is_some() || names::is_implicit(name)) => {
                failure
            }
            opened => return opened.map(Ok),
        };
        let bounds = Bounds::default();
        Ok(Err(match work {
            Work::Append | Work::Release(_) => {
                let policies = match log {
                    Some(log) => Some(log.policies()),
                    None => (name.local() == PARKED_TOPIC).then(scheduler::keeping_policies),
                };
                self.create_unpartitioned(name, policies).await?;
                let opened = self.open(name, Purpose::Publish).await;
                self.state.partitions.created.notify_waiters();
                return opened.map(Ok);
            }
            Work::OfGroup(_, GroupWork::Wait { timeout, .. }) => {
                self.within(*timeout, created).await;
                Answer::Done
            }
            Work::OfGroup(_, GroupWork::Pull(pull)) => Answer::Pulled {
                status: if pull.offset == 0 { Pulled::NothingNew } else { Pulled::Moved },
                next: 0,
                bounds,
            },
            Work::Bounds => Answer::Bounds(bounds),
            Work::OffsetAt { .. } | Work::OfGroup(_, GroupWork::Offset { .. } | GroupWork::Reset { .. }) => {
                Answer::Offset(0)
            }
            Work::ClaimSearch { .. } => Answer::Flag(true),
            Work::Groups | Work::FirstTopics { .. } => Answer::Names(Vec::new()),
            // There is no order to keep yet. The lock is renewed, and so recorded, before a retry can be due.
            Work::OfGroup(_, GroupWork::Lock { .. }) => Answer::Flag(true),
            Work::Search(_) | Work::OfGroup(..) => Answer::Done,
            Work::Read { .. } | Work::TargetOf(_) | Work::Decide { .. } => {
                return Err(Kind::NotFound.because(missing));
            }
        }
        .into()))
    }

    pub(crate) async fn open(&self, name: &TopicName, purpose: Purpose) -> Outcome<Arc<Partition>> {
        let registry = &self.state.partitions;
        let _turn = registry.opening.lock(name).await;
        let topic = self.service.topics.get_or_load_for(name, false, purpose).await?;
        if !self.service.ownership.is_owned(name) {
            return Err(LoadError::NotServed(name.clone()).into());
        }
        if let Some(partition) = registry.get(name) {
            return Ok(partition);
        }
        let mut schedule = None;
        if let Some(log) = Log::of(name) {
            let now_ms = self.service.clock.unix_ms();
            schedule = Some(Box::new(Schedule::open(name.clone(), log, topic.clone(), now_ms).await?));
        }
        let partition = Arc::new(Partition {
            name: name.clone(),
            bounds: topic.index().await?,
            account: self.service.accounts.of_tenant(name.namespace().tenant()),
            converter: topic.converter().await?,
            locks: locks::Locks::inherit(&topic, self.now()).await?,
            topic,
            writer: writer::Writer::default(),
            readers: reading::Readers::default(),
            groups: Mutex::default(),
            schedule,
            arrivals: Arrivals::default(),
            searches: Default::default(),
            is_used: AtomicBool::new(true),
        });
        registry.open.lock().insert(name.clone(), Arc::clone(&partition));
        self.spawn(tend(self.clone(), Arc::clone(&partition)));
        Ok(partition)
    }
}

/// Does a partition's background work until it is idle or its topic has closed.
#[magnetar_common::boxed]
async fn tend(rocketmq: RocketMqBroker, partition: Arc<Partition>) {
    let registry = &rocketmq.state.partitions;
    let remove_if = |is_due: &dyn Fn() -> bool| {
        let mut open = registry.open.lock();
        let is_removed = is_due();
        if is_removed && open.get(&partition.name).is_some_and(|listed| Arc::ptr_eq(listed, &partition)) {
            open.remove(&partition.name);
        }
        is_removed
    };
    let tick_until_idle = async {
        let mut idle_ticks = 0;
        // The registry and this task hold the partition. Any other holder is working on it.
        while !remove_if(&|| idle_ticks >= IDLE_TICKS_MAX && Arc::strong_count(&partition) <= 2) {
            rocketmq.service.clock.sleep(TICK).await;
            let has_state = partition.on_tick(&rocketmq).await;
            idle_ticks = if partition.is_used.swap(false, Ordering::Relaxed) || has_state {
                0
            } else {
                idle_ticks + 1
            };
        }
    };
    let background = async {
        match &partition.schedule {
            Some(schedule) => Box::pin(schedule.run(&rocketmq)).await,
            None => tick_until_idle.await,
        }
    };
    tokio::select! {
        biased;
        () = partition.topic.closed() => {}
        () = background => {}
    }
    remove_if(&|| true);
}

impl Partition {
    /// Returns the offsets that consumers can read, which end at the first open transaction.
    fn bounds(&self) -> Bounds {
        let bounds = self.bounds.borrow();
        Bounds { start: bounds.start, end: bounds.stable }
    }

    /// Returns whether this broker may do the work although another one could have taken the partition.
    ///
    /// A new owner fences the log and every cursor, and stored messages never change, so appends and reads are safe. Work
    /// that depends on a subscription first writes its cursor, which shows that there is no new owner.
    #[magnetar_common::boxed]
    async fn may_serve_without_lease(&self, rocketmq: &RocketMqBroker, work: &Work) -> Outcome<bool> {
        let subscription = match work {
            Work::Append | Work::Release(_) => return Ok(true),
            Work::Read { offset } => return Ok(*offset < self.bounds().end),
            Work::FirstTopics { until, .. } => return Ok(*until <= self.bounds().end),
            Work::OfGroup(_, GroupWork::Pull(pull)) => return Ok(pull.offset <= self.bounds().end),
            Work::OfGroup(_, GroupWork::Wait { offset: Some(_), .. }) => return Ok(true),
            Work::OfGroup(_, GroupWork::Reset { .. } | GroupWork::Delete) => return Ok(false),
            Work::OfGroup(group, _) => group.as_str(),
            Work::TargetOf(_) | Work::Decide { .. } => scheduler::SUBSCRIPTION,
            _ => return Ok(false),
        };
        let write = self.topic.acknowledge_for(subscription, Acks { cumulative: false, entries: Vec::new() });
        match rocketmq.within(OWNERSHIP_CHECK_TIMEOUT, write).await {
            Some(written) => Ok(written.is_ok()),
            None => {
                Err(Kind::Unavailable.because("the broker could not confirm that it still owns the queue"))
            }
        }
    }

    /// Returns bounds that include every message whose receipt was sent before the call.
    async fn fresh_bounds(&self) -> Outcome<Bounds> {
        self.topic.index().await?;
        Ok(self.bounds())
    }

    async fn work(self: &Arc<Self>, rocketmq: &RocketMqBroker, work: &Work) -> Outcome<Reply> {
        Ok(match work {
            Work::Append | Work::OfGroup(..) => unreachable!("the caller does the frequent work"),
            Work::Bounds => Answer::Bounds(self.fresh_bounds().await?).into(),
            Work::OffsetAt { unix_ms } => Answer::Offset(self.offset_at(*unix_ms).await?).into(),
            Work::Read { offset } => {
                Reply::with_payload(self.encode(rocketmq, [&self.message_at(*offset).await?]))
            }
            Work::Search(search) => Reply::with_payload(self.encode(rocketmq, &self.search(search).await?)),
            Work::Groups => Answer::Names(self.group_names(rocketmq.now()).await?).into(),
            Work::FirstTopics { from, until } => {
                Answer::Names(self.first_topics(*from..*until).await?).into()
            }
            Work::ClaimSearch { search, broker } => {
                Answer::Flag(self.searches.claim(*search, broker, rocketmq.now())).into()
            }
            Work::TargetOf(held) => {
                let found = self.schedule()?.read(holding::position_of(*held)).await?;
                let found =
                    found.ok_or_else(|| Kind::NotFound.because("the message is not held any more"))?;
                Answer::Names(vec![found.target.without_partition().local().to_owned()]).into()
            }
            Work::Decide { .. } | Work::Release(_) => rocketmq
                .uncancelled(Arc::clone(self).work_in_steps(rocketmq.clone(), work.clone()))
                .await?
                .into(),
        })
    }

    /// Does the work that would leave a duplicate if it were cancelled between two of its steps.
    #[magnetar_common::boxed]
    async fn work_in_steps(self: Arc<Self>, rocketmq: RocketMqBroker, work: Work) -> Outcome<Answer> {
        match work {
            Work::Decide { held, id, releases } => {
                rocketmq.decide_here(self.schedule()?, held, &id, releases).await.map(Answer::Flag)
            }
            Work::Release(release) => {
                Ok(Answer::Offset(self.store_released(&rocketmq, release).await? as u64))
            }
            _ => unreachable!("the caller does all other work"),
        }
    }

    async fn store_released(&self, rocketmq: &RocketMqBroker, release: Release) -> Outcome<usize> {
        let series = &writer::Series::default();
        let append =
            |entry| async move { Ok(self.begin_append(rocketmq, entry, Some(series)).await?.map_ok(drop)) };
        self.arrivals.store(&self.topic, &self.account, rocketmq.now(), release, append).await
    }

    fn schedule(&self) -> Outcome<&Schedule> {
        self.schedule.as_deref().ok_or_else(|| Kind::Invalid.because("the topic is not a holding log"))
    }

    fn group(&self, name: &str) -> Outcome<Arc<Group>> {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.get(name) {
            return Ok(Arc::clone(group));
        }
        if groups.len() >= GROUPS_MAX {
            return Err(Kind::Full.because(format_args!("{GROUPS_MAX} groups use {} already", self.name)));
        }
        Ok(Arc::clone(groups.entry(name.to_owned()).or_insert_with(|| Arc::new(Group::new(name)))))
    }

    /// Returns the groups that have an offset here, and those that consume and have not stored one yet.
    async fn group_names(&self, now: Duration) -> Outcome<Vec<String>> {
        let mut names = BTreeSet::from_iter(self.topic.subscriptions().await?);
        names.retain(|name| !is_internal_cursor(name));
        for (name, group) in &*self.groups.lock() {
            if group.activity(now, None).is_consumed {
                names.insert(name.clone());
            }
        }
        Ok(Vec::from_iter(names))
    }

    /// Returns what a group's consumers have done lately, if any has used this partition.
    pub(crate) fn activity(&self, group: &str, now: Duration) -> Option<Activity> {
        Some(self.groups.lock().get(group)?.activity(now, self.locks.holder(group, now)))
    }

    /// Returns whether the partition has state that closing it would lose.
    async fn on_tick(&self, rocketmq: &RocketMqBroker) -> bool {
        self.readers.drop_unused();
        self.arrivals.forget_if_idle(rocketmq.now());
        let groups = Vec::from_iter(self.groups.lock().values().cloned());
        futures::future::join_all(
            groups.into_iter().map(|group| async move { group.on_tick(rocketmq, self).await }),
        )
        .await;
        let now = rocketmq.now();
        let has_locks = self.locks.expire(&self.topic, now).await;
        let mut groups = self.groups.lock();
        groups.retain(|_, group| Arc::strong_count(group) > 1 || !group.is_idle(now));
        has_locks || !groups.is_empty()
    }
}
