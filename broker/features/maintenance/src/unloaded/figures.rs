//! Keeps the last known statistics of unloaded topics, up to a limit, and the time at which each needs
//! maintenance.

use std::collections::HashMap;

use magnetar_broker_topic::{Gauges, TopicStats};
use magnetar_common::topic_name::TopicName;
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

/// Maximum number of topics and subscriptions whose statistics are kept, which takes some tens of MB. Further
/// topics are still maintained, but appear in the metrics only while they are loaded.
const LINES_MAX: usize = 200_000;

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

    fn lines(&self) -> usize {
        1 + self.subscriptions.len()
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
    topics: HashMap<TopicName, Topic>,
    lines: usize,
}

struct Topic {
    figures: Option<Figures>,
    due_ms: Option<u64>,
    /// The time at which the topic was last used as far as this broker knows, in ms since the Unix epoch.
    unused_ms: u64,
    /// Whether a record of the topic could not be decoded. It stays set until the topic has statistics again.
    is_damaged: bool,
}

impl Unloaded {
    /// Returns when a topic was last used, in ms since the Unix epoch, or `None` if the topic is not tracked
    /// yet.
    pub(super) fn unused_ms(&self, topic: &TopicName) -> Option<u64> {
        self.known().topics.get(topic).map(|topic| topic.unused_ms)
    }

    /// Records a topic's statistics and its next maintenance time. Existing statistics are kept if `figures`
    /// is `None`.
    pub(super) fn note(&self, topic: TopicName, figures: Option<Figures>, due: Due, now_ms: u64) {
        let mut known = self.known();
        let before = known.remove(&topic);
        let unused_ms = before.as_ref().map_or(now_ms, |before| before.unused_ms);
        let is_damaged = figures.is_none() && before.as_ref().is_some_and(|before| before.is_damaged);
        let figures = figures
            .or(before.and_then(|before| before.figures))
            .filter(|figures| known.lines + figures.lines() <= LINES_MAX);
        let due_ms = match due {
            Due::Never => None,
            Due::At(at) => Some(at),
            Due::Unknown => Some(now_ms),
        };
        if figures.is_some() || due_ms.is_some() {
            known.lines += figures.as_ref().map_or(0, Figures::lines);
            known.topics.insert(topic, Topic { figures, due_ms, unused_ms, is_damaged });
        }
    }

    /// Records that a topic has a record that cannot be decoded, and drops its statistics.
    pub(super) fn note_damaged(&self, topic: TopicName, due_ms: u64, now_ms: u64) {
        let mut known = self.known();
        known.remove(&topic);
        known.topics.insert(
            topic,
            Topic { figures: None, due_ms: Some(due_ms), unused_ms: now_ms, is_damaged: true },
        );
    }

    /// Returns those of `topics` that have a record that cannot be decoded.
    pub(crate) fn damaged_among(&self, topics: &[TopicName]) -> Vec<TopicName> {
        let known = self.known();
        topics
            .iter()
            .filter(|name| known.topics.get(*name).is_some_and(|topic| topic.is_damaged))
            .cloned()
            .collect()
    }

    pub(super) fn forget(&self, topic: &TopicName) {
        self.known().remove(topic);
    }

    /// Removes all topics for which `keep` returns false.
    pub(super) fn retain(&self, keep: impl Fn(&TopicName) -> bool) {
        let mut known = self.known();
        known.topics.retain(|topic, _| keep(topic));
        known.lines =
            known.topics.values().filter_map(|topic| topic.figures.as_ref()).map(Figures::lines).sum();
    }

    /// Returns up to `most` topics whose maintenance is due.
    pub(super) fn due(&self, now_ms: u64, most: usize) -> Vec<TopicName> {
        let known = self.known();
        let due = known.topics.iter().filter(|(_, topic)| topic.due_ms.is_some_and(|at| at <= now_ms));
        due.map(|(name, _)| name.clone()).take(most).collect()
    }

    /// Returns the statistics of an unloaded topic, if they are known.
    pub(crate) fn figures_of(&self, topic: &TopicName) -> Option<Figures> {
        self.known().topics.get(topic)?.figures.clone()
    }

    /// Calls `visit` for every tracked topic, with its statistics if they are known.
    pub(crate) fn each(&self, mut visit: impl FnMut(&TopicName, Option<&Figures>)) {
        for (name, topic) in &self.known().topics {
            visit(name, topic.figures.as_ref());
        }
    }

    fn known(&self) -> MutexGuard<'_, TrackedTopics> {
        self.known.lock()
    }
}

impl TrackedTopics {
    fn remove(&mut self, topic: &TopicName) -> Option<Topic> {
        let topic = self.topics.remove(topic)?;
        self.lines -= topic.figures.as_ref().map_or(0, Figures::lines);
        Some(topic)
    }
}
