//! The operations that administrators and their tools perform.

use std::time::Duration;

use magnetar_test_history::Limit;

use super::StepId;

#[derive(Clone, Debug)]
pub(crate) enum Operation {
    UnloadTopic,
    UnloadNamespace,
    SplitBundle,
    Trim,
    Compact,
    /// Lets the namespace offload every closed ledger.
    Offload {
        deletion_lag: Duration,
    },
    BackUp,
    AddPartition,
    /// Raises the numbers of group and transaction coordinators. It concerns the whole cluster.
    RaiseCoordinators(u32),
    /// Splits, merges or replaces segments of a scalable topic, several times.
    Reshape,
    /// Turns a regular topic into a scalable topic.
    Migrate,
    MoveCursor {
        subscription: StepId,
        movement: Movement,
    },
    /// Removes all messages with Pulsar's admin API.
    Truncate,
    /// Removes all records of a partition with Kafka's DeleteRecords.
    DeleteRecords,
    /// Deletes the topic or its namespace, and creates it again.
    Recreate(Deletion),
    /// Writes a value several times. Other steps change other values in the same record.
    Write(Setting),
    /// Removes all of the topic's own policies.
    RemovePolicies,
    /// Sets a policy or a pause that hinders the clients, and removes it after a while.
    Restrict(Restriction),
    /// Reads statistics, messages and listings with the admin API.
    Inspect,
    /// Sends the commands of Pulsar's protocol that tools use, and subscribes for a short time.
    Visit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Movement {
    ToStart,
    ToNow,
    SkipSome,
    SkipAll,
    Expire,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    Forced,
    /// A forced deletion that is not retried if it gets no response.
    Abandoned,
    /// A deletion that the broker refuses while clients are connected.
    Unforced,
    /// A forced deletion of a partitioned topic's only partition.
    Partition,
    /// Kafka's DeleteTopics.
    Kafka,
    Namespace,
}

/// A value that does not affect the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    NamespacePolicy(&'static str),
    TopicPolicy(&'static str),
    Kafka(&'static str),
    Schema,
    /// A permission on the first partition.
    Grant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restriction {
    /// A policy of the topic, with its path in the REST API and its value as JSON.
    Policy(&'static str, &'static str),
    /// A backlog quota of the namespace, with its limit and its action.
    Quota {
        limit: Limit,
        action: &'static str,
    },
    NoDeduplication,
    /// The pause of a subscription.
    Pause(StepId),
}

/// The action of a backlog quota that removes messages.
pub(crate) const EVICTION: &str = "consumer_backlog_eviction";
