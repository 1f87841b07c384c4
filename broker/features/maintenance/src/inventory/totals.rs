//! Defines the usage of a topic or of many, and the orders in which topics are ranked.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::str::FromStr;

use magnetar_broker_topic::Gauges;
use magnetar_common::text::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Backlog age in seconds at which a subscription without consumers raises an alert.
const ABANDONED_BACKLOG_SECONDS: u64 = 3_600;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NamedUsage")]
pub struct Row {
    pub name: String,
    #[serde(flatten)]
    pub usage: Usage,
}

/// The resource usage of one topic, or the sum over many. Each partition counts as a topic.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    pub topics: u64,
    /// Stored bytes, not counting replicas.
    pub storage_size: u64,
    /// Number of unacknowledged entries over all subscriptions, plus the lag of Kafka's groups.
    pub msg_backlog: u64,
    /// The part of `msgBacklog` whose messages were counted.
    pub counted_backlog: u64,
    /// Number of messages in that part.
    pub backlog_messages: u64,
    /// Approximate age of the oldest unacknowledged entry, in seconds.
    pub backlog_age_seconds: u64,
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    pub producers: u64,
    pub consumers: u64,
    pub subscriptions: u64,
    /// Number of topics that are throttled by a rate limit.
    pub throttled: u64,
    /// Number of topics whose producers are blocked by a backlog quota.
    pub over_quota: u64,
    /// Number of topics whose oldest backlog belongs to a subscription without consumers.
    pub unconsumed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sort {
    Backlog,
    Size,
    Rate,
    Age,
}

impl Sort {
    pub const ALL: [(&str, Sort); 4] =
        [("backlog", Sort::Backlog), ("size", Sort::Size), ("rate", Sort::Rate), ("age", Sort::Age)];

    pub fn key(self, usage: &Usage) -> u64 {
        match self {
            Sort::Backlog => usage.msg_backlog,
            Sort::Size => usage.storage_size,
            Sort::Rate => ((usage.msg_rate_in + usage.msg_rate_out) * 100.0) as u64,
            Sort::Age => usage.backlog_age_seconds,
        }
    }
}

impl FromStr for Sort {
    type Err = String;

    fn from_str(text: &str) -> Result<Sort, String> {
        let found = Sort::ALL.into_iter().find(|(name, _)| *name == text).map(|(_, sort)| sort);
        found.ok_or_else(|| format!("cannot sort topics by {text:?}; use backlog, size, rate or age"))
    }
}

impl Usage {
    pub fn of(gauges: &Gauges, now_ms: u64) -> Usage {
        Usage {
            topics: 1,
            storage_size: gauges.storage_bytes,
            msg_backlog: gauges.backlog,
            counted_backlog: gauges.group_lag,
            backlog_messages: gauges.group_lag,
            backlog_age_seconds: if gauges.oldest_ms == 0 {
                0
            } else {
                now_ms.saturating_sub(gauges.oldest_ms) / 1000
            },
            msg_rate_in: gauges.rate_in.into(),
            msg_rate_out: gauges.rate_out.into(),
            producers: gauges.producers.into(),
            consumers: gauges.consumers.into(),
            subscriptions: gauges.subscriptions.into(),
            throttled: gauges.is_throttled.into(),
            over_quota: gauges.is_over_quota.into(),
            unconsumed: (gauges.backlog > 0 && !gauges.is_oldest_consumed).into(),
        }
    }

    pub fn add(&mut self, other: &Usage) {
        self.topics += other.topics;
        self.storage_size += other.storage_size;
        self.msg_backlog += other.msg_backlog;
        self.counted_backlog += other.counted_backlog;
        self.backlog_messages += other.backlog_messages;
        self.backlog_age_seconds = self.backlog_age_seconds.max(other.backlog_age_seconds);
        self.msg_rate_in += other.msg_rate_in;
        self.msg_rate_out += other.msg_rate_out;
        self.producers += other.producers;
        self.consumers += other.consumers;
        self.subscriptions += other.subscriptions;
        self.throttled += other.throttled;
        self.over_quota += other.over_quota;
        self.unconsumed += other.unconsumed;
    }

    /// Returns the backlog in messages. The part that was not counted is named in entries, as in "5,000 + 12 entries".
    pub fn backlog_text(&self) -> String {
        let entries = self.msg_backlog.saturating_sub(self.counted_backlog);
        let uncounted = format!("{} {}", count(entries), if entries == 1 { "entry" } else { "entries" });
        match (self.backlog_messages, entries) {
            (messages, 0) => count(messages),
            (0, _) => uncounted,
            (messages, _) => format!("{} + {uncounted}", count(messages)),
        }
    }

    /// Returns the severity of the topic's problem. Higher is more severe, and 0 means no problem.
    pub fn severity(&self) -> u64 {
        match self {
            Usage { over_quota: 1.., .. } => u64::MAX,
            Usage { throttled: 1.., .. } => u64::MAX - 1,
            Usage { unconsumed: 1.., backlog_age_seconds: ABANDONED_BACKLOG_SECONDS.., .. } => {
                self.msg_backlog
            }
            _ => 0,
        }
    }
}

impl Row {
    /// Adds up the rows that have the same name, and returns the `most` with the greatest keys.
    pub fn merged(lists: [Vec<Row>; 2], most: usize, key: impl Fn(&Usage) -> u64) -> Vec<Row> {
        let mut by_name = BTreeMap::<String, Usage>::new();
        for row in lists.into_iter().flatten() {
            by_name.entry(row.name).or_default().add(&row.usage);
        }
        let mut rows: Vec<_> = by_name.into_iter().map(|(name, usage)| Row { name, usage }).collect();
        rows.sort_by_key(|row| Reverse(key(&row.usage)));
        rows.truncate(most);
        rows
    }
}
