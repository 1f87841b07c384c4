//! Keeps the last known statistics of unloaded topics, within their tenant's memory, and the time at which each needs
//! maintenance. No operation holds the lock for more than a bounded number of topics.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use magnetar_broker_topic::accounts::{Account, Accounts, Charge, Purpose};
use magnetar_broker_topic::{Gauges, TopicStats};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};

use super::coverage::Coverage;

/// The time at which an unloaded topic must be loaded for maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Never,
    /// Maintenance is due at this time, in ms since the Unix epoch.
    At(u64),
    /// The records do not show the due time, because the last owner did not close the topic or a cursor's
    /// state is too large for its record.
    Unknown,
}

impl Due {
    pub(super) fn earlier(self, at: Option<u64>) -> Due {
        match (self, at) {
            (Due::At(one), Some(other)) => Due::At(one.min(other)),
            (Due::Never, Some(at)) => Due::At(at),
            (due, _) => due,
        }
    }
}

/// Number of topics that a pass over many of them visits each time that it holds the lock.
const TOPICS_PER_LOCK: usize = 1_024;
/// The estimated overhead of an allocation, in bytes.
const ALLOCATION_BYTES: usize = 20;

/// The statistics that the metrics report for an unloaded topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Figures {
    pub storage_bytes: u64,
    /// The approximate backlog size of the slowest subscription.
    pub backlog_bytes: u64,
    /// The approximate time at which the oldest backlog entry was stored, in ms since the Unix epoch. It is 0
    /// if there is no backlog or the time is unknown.
    pub(crate) oldest_ms: u64,
    /// See [`Gauges::indexes`].
    pub(crate) indexes: (u64, u64),
    pub subscriptions: Box<[SubscriptionFigures]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionFigures {
    pub name: Box<str>,
    /// Number of unacknowledged entries.
    pub backlog: u64,
}

impl Figures {
    /// Extracts the statistics of a topic that is about to be unloaded.
    pub(super) fn of(stats: &TopicStats) -> Figures {
        let of = |(name, subscription): (&String, &magnetar_broker_topic::SubscriptionStats)| {
            SubscriptionFigures { name: name.as_str().into(), backlog: subscription.msg_backlog }
        };
        let durable = stats.subscriptions.iter().filter(|(name, subscription)| {
            subscription.is_durable && !magnetar_broker_topic::is_internal_cursor(name)
        });
        Figures {
            storage_bytes: stats.storage_size,
            backlog_bytes: stats.backlog_size,
            oldest_ms: stats.earliest_msg_publish_time_in_backlogs,
            indexes: stats.kafka.map_or((0, 0), |index| (index.start_offset, index.end_offset)),
            subscriptions: durable.map(of).collect(),
        }
    }

    pub(crate) fn gauges(&self) -> Gauges {
        Gauges {
            storage_bytes: self.storage_bytes,
            backlog: self.subscriptions.iter().map(|subscription| subscription.backlog).sum(),
            oldest_ms: self.oldest_ms,
            indexes: self.indexes,
            subscriptions: self.subscriptions.len() as u32,
            ..Gauges::default()
        }
    }
}

/// The statistics and maintenance schedule of the topics that this broker owns but has not loaded.
#[derive(Default)]
pub struct Unloaded {
    known: Mutex<TrackedTopics>,
    pub(super) coverage: Coverage,
}

#[derive(Default)]
struct TrackedTopics {
    /// No namespace in this map is empty.
    namespaces: BTreeMap<NamespaceName, OfNamespace>,
    /// The topics that will need maintenance, each with its [`Topic::due_ms`].
    schedule: BTreeSet<(u64, TopicName)>,
}

struct OfNamespace {
    topics: BTreeMap<TopicName, Box<Topic>>,
    charge: Charge,
}

struct Topic {
    figures: Option<Figures>,
    due_ms: Option<u64>,
    /// The time at which the topic was last used as far as this broker knows, in ms since the Unix epoch.
    unused_ms: u64,
    /// Whether a record of the topic could not be decoded. It stays set until the topic has statistics again.
    is_damaged: bool,
}

impl Topic {
    /// Estimates the memory of the topic's entries. The nodes of a tree may be half empty.
    fn bytes(&self, name: &TopicName) -> usize {
        let slot = 2 * size_of::<(TopicName, u64)>();
        let slots = if self.due_ms.is_some() { 2 * slot } else { slot };
        let mut bytes = slots + size_of::<Topic>() + name.as_str().len() + 3 * ALLOCATION_BYTES;
        if let Some(figures) = &self.figures {
            for subscription in &figures.subscriptions {
                bytes += size_of::<SubscriptionFigures>() + subscription.name.len() + ALLOCATION_BYTES;
            }
        }
        bytes
    }
}

impl Unloaded {
    /// Returns when a topic was last used, in ms since the Unix epoch, or `None` if the topic is not tracked
    /// yet.
    pub(super) fn unused_ms(&self, topic: &TopicName) -> Option<u64> {
        self.known().get(topic).map(|topic| topic.unused_ms)
    }

    /// Records a topic's statistics and its next maintenance time. Existing statistics are kept if `figures`
    /// is `None`. While the tenant has no memory left, only the maintenance time is kept.
    pub(super) fn note(
        &self,
        accounts: &Accounts,
        topic: TopicName,
        figures: Option<Figures>,
        due: Due,
        now_ms: u64,
    ) {
        let account = accounts.of_tenant(topic.namespace().tenant());
        let mut known = self.known();
        let before = known.remove(&topic);
        let unused_ms = before.as_ref().map_or(now_ms, |before| before.unused_ms);
        let is_damaged = figures.is_none() && before.as_ref().is_some_and(|before| before.is_damaged);
        let figures = figures
            .or(before.and_then(|before| before.figures))
            .filter(|_| !account.is_exhausted(Purpose::UnloadedTopics));
        let due_ms = match due {
            Due::Never => None,
            Due::At(at) => Some(at),
            Due::Unknown => Some(now_ms),
        };
        if figures.is_some() || due_ms.is_some() {
            known.insert(&account, topic, Topic { figures, due_ms, unused_ms, is_damaged });
        }
    }

    /// Records that a topic has a record that cannot be decoded, and drops its statistics.
    pub(super) fn note_damaged(&self, accounts: &Accounts, topic: TopicName, due_ms: u64, now_ms: u64) {
        let account = accounts.of_tenant(topic.namespace().tenant());
        let damaged = Topic { figures: None, due_ms: Some(due_ms), unused_ms: now_ms, is_damaged: true };
        let mut known = self.known();
        known.remove(&topic);
        known.insert(&account, topic, damaged);
    }

    /// Returns those of `topics` that have a record that cannot be decoded.
    pub(crate) fn damaged_among(&self, topics: &[TopicName]) -> Vec<TopicName> {
        let is_damaged = |name: &&TopicName| self.known().get(name).is_some_and(|topic| topic.is_damaged);
        topics.iter().filter(is_damaged).cloned().collect()
    }

    pub(super) fn forget(&self, topic: &TopicName) {
        self.known().remove(topic);
    }

    /// Removes the namespace's topics for which `keep` returns false.
    pub(super) fn retain(&self, namespace: &NamespaceName, keep: impl Fn(&TopicName) -> bool) {
        let mut gone = Vec::new();
        self.each_of(namespace, |topic, _| {
            if !keep(topic) {
                gone.push(topic.clone());
            }
        });
        for topic in &gone {
            self.forget(topic);
        }
    }

    /// Returns up to `most` topics whose maintenance is due, beginning with the one that has waited longest.
    pub(super) fn due(&self, now_ms: u64, most: usize) -> Vec<TopicName> {
        let known = self.known();
        let due = known.schedule.iter().take_while(|(at, _)| *at <= now_ms);
        due.map(|(_, name)| name.clone()).take(most).collect()
    }

    /// Returns the namespaces that have tracked topics.
    pub(super) fn namespaces(&self) -> Vec<NamespaceName> {
        self.known().namespaces.keys().cloned().collect()
    }

    /// Returns the number of tracked topics.
    pub(super) fn count(&self) -> usize {
        self.known().namespaces.values().map(|of_namespace| of_namespace.topics.len()).sum()
    }

    /// Returns the number of tracked topics in a namespace.
    pub(super) fn count_of(&self, namespace: &NamespaceName) -> usize {
        self.known().namespaces.get(namespace).map_or(0, |of_namespace| of_namespace.topics.len())
    }

    /// Returns the statistics of an unloaded topic, if they are known.
    pub fn figures_of(&self, topic: &TopicName) -> Option<Figures> {
        self.known().get(topic)?.figures.clone()
    }

    /// Calls `visit` for every tracked topic, with its statistics if they are known. A topic that is added or removed in
    /// the meantime may be missed, but none is visited twice.
    pub(crate) fn each(&self, mut visit: impl FnMut(&TopicName, Option<&Figures>)) {
        for namespace in self.namespaces() {
            self.each_of(&namespace, &mut visit);
        }
    }

    fn each_of(&self, namespace: &NamespaceName, mut visit: impl FnMut(&TopicName, Option<&Figures>)) {
        let mut from: Bound<TopicName> = Bound::Unbounded;
        loop {
            let known = self.known();
            let Some(of_namespace) = known.namespaces.get(namespace) else { return };
            let mut rest = of_namespace.topics.range::<TopicName, _>((from, Bound::Unbounded));
            for (name, topic) in rest.by_ref().take(TOPICS_PER_LOCK) {
                visit(name, topic.figures.as_ref());
            }
            let next = rest.next().map(|(name, _)| name.clone());
            MutexGuard::unlock_fair(known);
            let Some(next) = next else { return };
            from = Bound::Included(next);
        }
    }

    fn known(&self) -> MutexGuard<'_, TrackedTopics> {
        self.known.lock()
    }
}

impl TrackedTopics {
    fn get(&self, name: &TopicName) -> Option<&Topic> {
        self.namespaces.get(name.namespace())?.topics.get(name).map(Box::as_ref)
    }

    /// Adds a topic that is not tracked, and charges it to its tenant's `account`.
    fn insert(&mut self, account: &Account, name: TopicName, topic: Topic) {
        if let Some(due_ms) = topic.due_ms {
            self.schedule.insert((due_ms, name.clone()));
        }
        let of_namespace = self.namespaces.entry(name.namespace().clone()).or_insert_with(|| OfNamespace {
            topics: BTreeMap::new(),
            charge: account.charge(Purpose::UnloadedTopics, 0),
        });
        of_namespace.charge.add(topic.bytes(&name));
        of_namespace.topics.insert(name, Box::new(topic));
    }

    fn remove(&mut self, name: &TopicName) -> Option<Topic> {
        let of_namespace = self.namespaces.get_mut(name.namespace())?;
        let topic = *of_namespace.topics.remove(name)?;
        of_namespace.charge.subtract(topic.bytes(name));
        if of_namespace.topics.is_empty() {
            self.namespaces.remove(name.namespace());
        }
        if let Some(due_ms) = topic.due_ms {
            self.schedule.remove(&(due_ms, name.clone()));
        }
        Some(topic)
    }
}
