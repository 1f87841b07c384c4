//! The plan of one run: a cluster, its topics, and the steps that happen to them.
//!
//! A plan follows from the seed alone. Steps are independent of each other, so a failing run can be shrunk by leaving
//! some out.

mod generate;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use magnetar_proto::pulsar::api::CompressionType;
use magnetar_proto::pulsar::api::command_subscribe::SubType;

/// The index of a step in the complete plan. A producer or subscription is identified by its step.
pub(crate) type StepId = usize;
/// The index of a topic in [`Plan::topics`].
pub(crate) type TopicId = usize;

pub(crate) struct Plan {
    pub(crate) cluster: ClusterPlan,
    pub(crate) topics: Vec<TopicPlan>,
    /// The time during which producers send, and faults and operations start.
    pub(crate) duration: Duration,
    pub(crate) steps: Vec<Step>,
    /// Whether the run ends by deleting all tenants while clients are connected.
    pub(crate) deletes_tenants: bool,
}

#[derive(Debug)]
pub(crate) struct ClusterPlan {
    pub(crate) brokers: usize,
    pub(crate) bookies: usize,
    /// Ensemble size, write quorum and ack quorum.
    pub(crate) quorums: [u32; 3],
    pub(crate) lease: Duration,
    pub(crate) latency: Duration,
    pub(crate) ledger_entries_max: u64,
    pub(crate) tail_cache_bytes: usize,
    pub(crate) idle_topics: Option<Duration>,
    pub(crate) lost_bookie_delay: Duration,
}

/// A topic. Each has its own namespace, and all have the same local name.
#[derive(Debug)]
pub(crate) struct TopicPlan {
    pub(crate) tenant: String,
    pub(crate) namespace: String,
    /// The number of partitions, or 0 for a topic without partitions.
    pub(crate) partitions: u32,
    pub(crate) deduplication: bool,
    /// Whether the namespace has infinite retention.
    pub(crate) is_retained: bool,
    pub(crate) message_ttl: Option<Duration>,
    /// Whether the broker moves a message to a dead-letter topic after one redelivery.
    pub(crate) has_dead_letters: bool,
}

impl TopicPlan {
    /// Returns `tenant/namespace/topic`, which is also the name for Kafka's clients.
    pub(crate) fn path(&self) -> String {
        format!("{}/orders", self.namespace)
    }

    pub(crate) fn pulsar_name(&self, partition: u32) -> String {
        let suffix = if self.partitions == 0 { String::new() } else { format!("-partition-{partition}") };
        format!("persistent://{}{suffix}", self.path())
    }

    pub(crate) fn partition_indexes(&self) -> std::ops::Range<u32> {
        0..self.partitions.max(1)
    }
}

pub(crate) struct Step {
    pub(crate) id: StepId,
    /// The seed of the step's own random choices.
    pub(crate) seed: u64,
    /// The start of the step, counted from the end of the setup.
    pub(crate) at: Duration,
    pub(crate) action: Action,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Produce(ProducerPlan),
    Subscribe(SubscriptionPlan),
    /// A Kafka consumer fetches every partition, and commits offsets if `commits` is set.
    Fetch {
        topic: TopicId,
        commits: bool,
    },
    /// The members of a Kafka group join it and commit, but read nothing.
    Group {
        topic: TopicId,
        members: u32,
    },
    Operate {
        topic: TopicId,
        operation: Operation,
    },
    Inject(Fault),
}

#[derive(Clone, Debug)]
pub(crate) struct ProducerPlan {
    pub(crate) topic: TopicId,
    pub(crate) partition: u32,
    pub(crate) client: ProducerClient,
    pub(crate) messages: u32,
    pub(crate) payload_bytes_max: usize,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ProducerClient {
    Pulsar { batching: Batching, compression: CompressionType },
    Kafka { is_idempotent: bool },
}

/// The way in which a Pulsar producer turns messages into entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Batching {
    Single,
    /// Single messages, some of which have a delivery time.
    Delayed,
    Chunks,
    /// Batches that state their lowest and highest sequence id, as Java's client sends them.
    Java {
        by_key: bool,
    },
    /// Batches that state only their first sequence id, as the C++ and Python clients send them.
    Cpp {
        by_key: bool,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct SubscriptionPlan {
    pub(crate) topic: TopicId,
    pub(crate) kind: SubType,
    pub(crate) consumers: u32,
    pub(crate) acks: Acks,
    /// Whether consumers ask the broker to confirm their acknowledgements.
    pub(crate) ack_receipts: bool,
    /// The share of entries that a consumer holds for a while or asks to have redelivered.
    pub(crate) hesitation_percent: u64,
    pub(crate) permits: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    Individual,
    /// Each message of a batch is acknowledged by itself.
    BatchIndex,
    Cumulative,
}

/// An operation of the admin API.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    UnloadTopic,
    UnloadNamespace,
    SplitBundle,
    Trim,
    Compact,
    AddPartition,
    /// Moves a subscription back to the first message.
    Rewind {
        subscription: StepId,
    },
    /// Deletes the topic by force and creates it again.
    Recreate,
    /// Sets a policy several times. Other steps change other policies in the same record.
    SetPolicy {
        path: &'static str,
        on_topic: bool,
    },
}

/// A machine of the cluster, or the machine of all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Broker(usize),
    Bookie(usize),
    Metadata,
    Clients,
}

/// A fault. Each ends by itself.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    Kill {
        nodes: Vec<Node>,
        downtime: Duration,
    },
    /// The machines lose power, and with it some or all unsynced writes.
    PowerCut {
        nodes: Vec<Node>,
        downtime: Duration,
    },
    /// The process shuts down cleanly and starts again.
    Restart {
        node: Node,
    },
    Pause {
        node: Node,
        duration: Duration,
    },
    Partition {
        node: Node,
        from: Vec<Node>,
        one_way: bool,
        duration: Duration,
    },
    ResetConnections {
        node: Node,
        with: Node,
    },
    LoseMetadataResponses {
        duration: Duration,
    },
    FillDisk {
        bookie: usize,
        duration: Duration,
    },
    FailSync {
        bookie: usize,
    },
    SkewClock {
        node: Node,
        skew_ms: i64,
    },
}

/// The largest difference between a host's wall clock and true time.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);

impl Plan {
    /// Returns the plan without the given steps, and without the steps that refer to them.
    pub(crate) fn without(mut self, left_out: &BTreeSet<StepId>) -> Self {
        self.steps.retain(|step| match step.action {
            _ if left_out.contains(&step.id) => false,
            Action::Operate { operation: Operation::Rewind { subscription }, .. } => {
                !left_out.contains(&subscription)
            }
            _ => true,
        });
        self
    }

    pub(crate) fn producers(&self) -> impl Iterator<Item = (StepId, &ProducerPlan)> {
        self.steps.iter().filter_map(|step| match &step.action {
            Action::Produce(producer) => Some((step.id, producer)),
            _ => None,
        })
    }

    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = (StepId, &SubscriptionPlan)> {
        self.steps.iter().filter_map(|step| match &step.action {
            Action::Subscribe(subscription) => Some((step.id, subscription)),
            _ => None,
        })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{:?}", self.cluster)?;
        for (id, topic) in self.topics.iter().enumerate() {
            writeln!(out, "topic {id}: {topic:?}")?;
        }
        for step in &self.steps {
            writeln!(out, "step {} at {:.1?}: {:?}", step.id, step.at, step.action)?;
        }
        Ok(())
    }
}
