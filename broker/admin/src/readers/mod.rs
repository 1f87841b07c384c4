//! Lists, resets, pauses and deletes whatever reads a topic: subscriptions, Kafka's groups, share groups, RocketMQ's
//! groups and queues. Pulsar does not have these paths.
//!
//! Any broker serves a request, and asks the owner of each partition and the coordinator of each group. This module knows a
//! protocol only through [`magnetar_broker_core::service::inspection`].

pub(crate) mod backlog;
mod changing;
pub(crate) mod dead_letters;
pub(crate) mod kafka_groups;
mod listing;
mod measuring;
mod owner;
mod progress;
pub(crate) mod replay;
pub(crate) mod subscription_changes;
pub(crate) mod subscriptions;

use std::fmt;

pub use magnetar_broker_core::service::inspection::{Member, ReaderKind};
use magnetar_broker_topic::MessageCount;
use magnetar_common::text::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use self::changing::{preview_reset, to_delete};
pub(crate) use self::listing::{Wanted, backlog, delayed, list};
pub(crate) use self::measuring::{Connected, Start, Stored};
pub(crate) use self::owner::{WORK, serve};
pub(crate) use self::owner::{Work, at_owner};
use crate::http::routes::Requirement::{Consume, Lookup};
use crate::http::routes::{Routes, delete, get, post};
use crate::plan;

/// Maximum number of members that a reader lists.
const MEMBERS_MAX: usize = 200;
const RESET_PARAMETERS: &[&str] = &["to", "since", "offset", "partition", "groupNamespace"];

pub(crate) fn routes() -> Routes {
    let reset = get(Consume, preview_reset).query(RESET_PARAMETERS);
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/readers", get(Lookup, listing::serve).query(&["name"]))
        .route(
            "/{tenant}/{namespace}/{topic}/reader/{subscription}",
            delete(Consume, changing::remove)
                .planned(plan::deletions::delete_reader)
                .query(&["force", "groupNamespace"]),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/reader/{subscription}/reset",
            reset
                .post(Consume, changing::reset)
                .planned(plan::deletions::reset_reader)
                .query(RESET_PARAMETERS),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/reader/{subscription}/pause",
            post(Consume, changing::pause)
                .query(&["groupNamespace"])
                .delete(Consume, changing::resume)
                .query(&["groupNamespace"]),
        )
}

/// The readers of a topic, with the largest lag first.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Readers")]
pub struct Listing {
    pub readers: Vec<Reader>,
    /// The parts that are unavailable. The list is complete only without any.
    pub problems: Vec<String>,
}

/// One reader of one topic.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Reader {
    pub name: String,
    pub kind: ReaderKind,
    /// The namespace of a Kafka group, which may differ from the topic's.
    pub group_namespace: Option<String>,
    /// The type of a subscription that has consumers, or the state of a Kafka group.
    pub state: Option<String>,
    /// Whether the reader is paused in all its partitions.
    pub is_paused: bool,
    pub member_count: u64,
    /// Some of the members. A queue lists none.
    pub members: Vec<Member>,
    /// The messages that the reader has not acknowledged, or the offsets after those that a Kafka group has committed.
    pub lag: Lag,
    /// The age of the oldest such message, if there is one and it was read.
    pub age_seconds: Option<u64>,
    pub partitions: Vec<PartitionLag>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartitionLag {
    pub partition: u32,
    pub lag: Lag,
    /// The offset that a Kafka group has committed.
    pub offset: Option<u64>,
    pub is_paused: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Lag {
    pub messages: u64,
    /// Whether the number is not exact, because some messages have not been counted yet or a partition is unavailable.
    #[serde(rename = "isEstimate")]
    pub is_incomplete: bool,
}

/// The effect of a reset.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Reset {
    /// Whether the reader was moved. It is false in a preview.
    pub is_applied: bool,
    pub partitions: Vec<PartitionReset>,
    /// An effect that the lags do not show.
    pub warning: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartitionReset {
    pub partition: u32,
    pub lag_before: Lag,
    pub lag_after: Lag,
    /// The unread messages before the new position. The lags do not show them if acknowledged messages return.
    #[serde(default)]
    pub skipped: Lag,
    /// The new offset, if the reader is a Kafka group or the request names one.
    pub offset: Option<u64>,
}

impl Lag {
    pub(crate) const UNKNOWN: Lag = Lag { messages: 0, is_incomplete: true };

    fn exact(messages: u64) -> Lag {
        Lag { messages, is_incomplete: false }
    }

    /// Returns by how many messages this lag exceeds `kept`. That is unknown while `kept` is.
    pub(crate) fn beyond(self, kept: Lag) -> Lag {
        if kept.is_incomplete {
            Lag::UNKNOWN
        } else {
            Lag { messages: self.messages.saturating_sub(kept.messages), ..self }
        }
    }

    pub fn add(&mut self, other: Lag) {
        self.messages += other.messages;
        self.is_incomplete |= other.is_incomplete;
    }
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lag { messages: 0, is_incomplete: true } => f.write_str("unknown"),
            Lag { messages, is_incomplete: true } => write!(f, "at least {}", count(*messages)),
            Lag { messages, is_incomplete: false } => f.write_str(&count(*messages)),
        }
    }
}

impl From<MessageCount> for Lag {
    fn from(MessageCount { messages, is_incomplete }: MessageCount) -> Lag {
        Lag { messages, is_incomplete }
    }
}

impl Reader {
    /// Returns the words for the reader's pause, or `None` if no partition is paused.
    pub fn pause_state(&self) -> Option<&'static str> {
        if self.is_paused {
            return Some("paused");
        }
        self.partitions.iter().any(|partition| partition.is_paused).then_some("partly paused")
    }

    /// Returns the remarks on a Kafka group's assignment, each with a leading semicolon.
    fn explain_assignment(&self) -> String {
        let mut remarks = String::new();
        if self.members.is_empty() || self.state.as_deref() != Some("Stable") {
            return remarks;
        }
        let is_complete = self.members.len() as u64 == self.member_count;
        let slowest = self.partitions.iter().max_by_key(|partition| partition.lag.messages);
        if let Some(PartitionLag { partition, lag, .. }) = slowest.filter(|slowest| slowest.lag.messages > 0)
        {
            remarks += &format!("; partition {partition} has the largest lag ({lag})");
            match self.members.iter().find(|member| member.partitions.contains(partition)) {
                Some(member) => {
                    remarks += &format!(", and is assigned to {:?} at {}", member.name, member.address)
                }
                None if is_complete => remarks += ", and is assigned to no member",
                None => {}
            }
        }
        let idle = self.members.iter().filter(|member| member.partitions.is_empty()).count();
        if idle > 0 && is_complete {
            remarks += &format!("; members without a partition of this topic: {idle}");
        }
        remarks
    }
}
