//! The last figures of topics that are not in memory, and when each is due. Their number is limited.

use std::collections::HashMap;

use magnetar_broker_topic::{Gauges, TopicStats};
use magnetar_common::topic_name::TopicName;
use parking_lot::{Mutex, MutexGuard};

use super::stored_topic::Due;

/// Topics and subscriptions whose figures are kept: some tens of MB. What is beyond is looked after all the same, and is in the
/// metrics only while it is in memory.
const LINES_MAX: usize = 200_000;

/// What metrics tell of a topic that is not in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Figures {
    pub storage_bytes: u64,
    /// Of the slowest subscription, about.
    pub backlog_bytes: u64,
    /// About when the oldest entry of a backlog was stored, in ms since 1970; 0 if there is none or it is not known.
    pub(crate) oldest_ms: u64,
    pub subscriptions: Box<[SubscriptionFigures]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionFigures {
    pub name: Box<str>,
    /// Entries not acknowledged.
    pub backlog: u64,
}

impl Figures {
    /// Of a topic that is about to leave memory.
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
            subscriptions: durable.map(of).collect(),
        }
    }

    pub(crate) fn gauges(&self) -> Gauges {
        Gauges {
            storage_bytes: self.storage_bytes,
            backlog: self.subscriptions.iter().map(|subscription| subscription.backlog).sum(),
            oldest_ms: self.oldest_ms,
            subscriptions: self.subscriptions.len() as u32,
            ..Gauges::default()
        }
    }

    fn lines(&self) -> usize {
        1 + self.subscriptions.len()
    }
}

/// What is known of the topics that this broker owns and does not hold.
#[derive(Default)]
pub struct Unloaded {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    topics: HashMap<TopicName, Topic>,
    lines: usize,
}

struct Topic {
    figures: Option<Figures>,
    due_ms: Option<u64>,
    /// When it was last used, as far as this broker knows.
    unused_ms: u64,
}

impl Unloaded {
    /// When a topic was last used, in ms since 1970; `None`: it is seen for the first time.
    pub(super) fn unused_ms(&self, topic: &TopicName) -> Option<u64> {
        self.known().topics.get(topic).map(|topic| topic.unused_ms)
    }

    /// Figures that were there stay when there are no newer ones.
    pub(super) fn note(&self, topic: TopicName, figures: Option<Figures>, due: Due, now_ms: u64) {
        let mut known = self.known();
        let before = known.remove(&topic);
        let unused_ms = before.as_ref().map_or(now_ms, |before| before.unused_ms);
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
            known.topics.insert(topic, Topic { figures, due_ms, unused_ms });
        }
    }

    pub(super) fn forget(&self, topic: &TopicName) {
        self.known().remove(topic);
    }

    /// Forgets all but these.
    pub(super) fn retain(&self, keep: impl Fn(&TopicName) -> bool) {
        let mut known = self.known();
        known.topics.retain(|topic, _| keep(topic));
        known.lines =
            known.topics.values().filter_map(|topic| topic.figures.as_ref()).map(Figures::lines).sum();
    }

    /// Up to `most` topics for which something is to be done by now.
    pub(super) fn due(&self, now_ms: u64, most: usize) -> Vec<TopicName> {
        let known = self.known();
        let due = known.topics.iter().filter(|(_, topic)| topic.due_ms.is_some_and(|at| at <= now_ms));
        due.map(|(name, _)| name.clone()).take(most).collect()
    }

    /// The figures of every topic, in no order.
    pub fn figures(&self) -> Vec<(TopicName, Figures)> {
        let known = self.known();
        let all =
            known.topics.iter().filter_map(|(name, topic)| Some((name.clone(), topic.figures.clone()?)));
        all.collect()
    }

    /// Every topic, with its figures if they are known.
    pub(crate) fn each(&self, mut visit: impl FnMut(&TopicName, Option<&Figures>)) {
        self.known().topics.iter().for_each(|(name, topic)| visit(name, topic.figures.as_ref()));
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

impl Known {
    fn remove(&mut self, topic: &TopicName) -> Option<Topic> {
        let topic = self.topics.remove(topic)?;
        self.lines -= topic.figures.as_ref().map_or(0, Figures::lines);
        Some(topic)
    }
}
