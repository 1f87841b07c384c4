//! The plan of one run: a cluster, its topics, and the steps that happen to them.
//!
//! A plan follows from the seed alone. Steps are independent of each other, so a failing run can be shrunk by leaving
//! some out.

mod clients;
mod faults;
mod generate;
mod operations;
mod topics;
mod workload;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use magnetar_broker_log::cursor::ChainLimits;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
pub(crate) use magnetar_test_history::TopicId;

pub(crate) use self::clients::*;
pub(crate) use self::faults::*;
pub(crate) use self::operations::*;
pub(crate) use self::topics::*;
use crate::dice::Dice;

/// The index of a step in the complete plan. A producer or reader is identified by its step.
pub(crate) type StepId = usize;

pub(crate) struct Plan {
    pub(crate) cluster: ClusterPlan,
    pub(crate) topics: Vec<TopicPlan>,
    /// The length of [`Stage::Turbulence`].
    pub(crate) duration: Duration,
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug)]
pub(crate) struct ClusterPlan {
    pub(crate) brokers: usize,
    /// Whether the only broker serves every topic without a lease, as in a standalone.
    pub(crate) is_alone: bool,
    pub(crate) bookies: usize,
    /// The number of those bookies, counted from the first, that are in a pool of their own.
    pub(crate) pooled_bookies: usize,
    pub(crate) elastic: Option<ElasticPlan>,
    /// The number of racks, to which the brokers and the bookies are assigned in turn.
    pub(crate) racks: usize,
    /// The number of ledger directories of each bookie.
    pub(crate) ledger_disks: usize,
    /// Ensemble size, write quorum and ack quorum.
    pub(crate) quorums: [u32; 3],
    pub(crate) lease: Duration,
    /// The typical latencies of the network and of a journal sync.
    pub(crate) latency: Duration,
    pub(crate) sync_latency: Duration,
    pub(crate) ledger_entries_max: u64,
    pub(crate) ledger_age_max: Duration,
    pub(crate) tail_cache_bytes: usize,
    pub(crate) idle_topics: Option<Duration>,
    pub(crate) lost_bookie_delay: Duration,
    pub(crate) gc_interval: Duration,
    pub(crate) store: Option<StorePlan>,
    /// Whether the brokers serve the protocols that no step of the plan uses.
    pub(crate) has_all_protocols: bool,
    /// Whether the brokers check logins and permissions.
    pub(crate) has_users: bool,
    /// The memory of each broker, if it is to run short.
    pub(crate) memory_bytes: Option<usize>,
    /// The look-ahead of a Key_Shared subscription in entries for each consumer, if it is to run short.
    pub(crate) look_ahead: Option<usize>,
    pub(crate) thresholds: Thresholds,
}

/// A cluster that the controller sizes. Only the minimum numbers of servers run at first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ElasticPlan {
    pub(crate) brokers_min: usize,
    pub(crate) bookies_min: usize,
    /// The space that each bookie may use.
    pub(crate) capacity_bytes: u64,
}

/// An interval with which each pass of a bookie's compaction begins a merge of short runs.
pub(crate) const SHORT_MERGE_INTERVAL: Duration = Duration::from_secs(5);

/// Low thresholds, with which the few messages of a run reach the mechanisms for large data. `None` keeps the default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Thresholds {
    pub(crate) cursor_chains: Option<ChainLimits>,
    pub(crate) compaction_bytes: Option<usize>,
    pub(crate) merge_interval: Option<Duration>,
    pub(crate) awaited_topics_max: Option<u64>,
}

/// The brokers' object store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StorePlan {
    pub(crate) latency: Duration,
    pub(crate) cache_bytes: usize,
    pub(crate) upload_bytes_per_second: u64,
    pub(crate) accepts_offloading: bool,
}

impl ClusterPlan {
    /// Returns whether a server runs from the start.
    pub(crate) fn starts(&self, node: Node) -> bool {
        match (self.elastic, node) {
            (Some(elastic), Node::Broker(index)) => index < elastic.brokers_min,
            (Some(elastic), Node::Bookie(index)) => index < elastic.bookies_min,
            _ => true,
        }
    }

    /// Keeps every sync below a second, for a scenario whose rules assume healthy disks. The slowest sync of the slowest
    /// disks outlasts the timeout of a bookie.
    pub(crate) fn exclude_stalling_disks(&mut self) {
        self.sync_latency = self.sync_latency.min(Duration::from_millis(2));
    }
}

impl Default for StorePlan {
    fn default() -> Self {
        StorePlan {
            latency: Duration::from_millis(5),
            cache_bytes: 16 << 20,
            upload_bytes_per_second: 0,
            accepts_offloading: true,
        }
    }
}

/// The part of a run in which a step starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The namespaces exist, but their topics do not yet.
    Preparation,
    /// Producers send most of their messages, while faults and operations happen.
    Turbulence,
    /// The cluster has healed, and no client is connected.
    Idleness,
    /// Producers send their last messages, and every backlog drains.
    Calm,
    /// Time passes after the last message.
    Aging,
    /// New readers read the topics from the start.
    Review,
    /// The tenants are deleted.
    Teardown,
}

pub(crate) struct Step {
    pub(crate) id: StepId,
    /// The seed of the step's own random choices.
    pub(crate) seed: u64,
    pub(crate) stage: Stage,
    /// The start of the step, counted from the start of its stage.
    pub(crate) at: Duration,
    pub(crate) action: Action,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Produce(ProducerPlan),
    Transact(TransactorPlan),
    Subscribe(SubscriptionPlan),
    Consume(QueuePlan),
    /// A reader without a subscription reads every partition.
    Read {
        topic: TopicId,
        client: ReaderClient,
    },
    /// The members of a Kafka group join it, but read nothing.
    Group {
        topic: TopicId,
        members: u32,
        protocol: GroupProtocol,
    },
    Operate {
        topic: TopicId,
        operation: Operation,
    },
    Inject(Fault),
    /// The cluster runs without new messages for this long.
    Idle(Duration),
    /// All clocks jump ahead, as if every machine had been suspended. This passes days at no cost.
    Suspend(Duration),
    /// The namespace of a topic is backed up, deleted and restored.
    Restore {
        topic: TopicId,
    },
    /// All tenants are deleted while their consumers are connected, and are then created again.
    DeleteTenants,
}

impl Plan {
    /// Returns the plan without the given steps, and without the steps that refer to them.
    pub(crate) fn without(mut self, left_out: &BTreeSet<StepId>) -> Self {
        self.steps.retain(|step| match step.action {
            _ if left_out.contains(&step.id) => false,
            Action::Operate {
                operation:
                    Operation::MoveCursor { subscription, .. }
                    | Operation::Restrict(Restriction::Pause(subscription)),
                ..
            } => !left_out.contains(&subscription),
            _ => true,
        });
        self
    }

    /// Gives most plans with a Key_Shared subscription a look-ahead that their few messages can fill. The limit would
    /// also apply to queues, so plans with those keep the default.
    pub(crate) fn shorten_look_ahead(&mut self, seed: u64) {
        let has_key_shared = self.subscriptions().any(|(_, plan)| plan.kind == SubType::KeyShared);
        if has_key_shared && !self.has_amqp() && !self.has_rocketmq() {
            self.cluster.look_ahead = Dice::new(!seed).pick(&[None, Some(2), Some(10)]);
        }
    }

    pub(crate) fn producers(&self) -> impl Iterator<Item = (StepId, &ProducerPlan)> {
        self.steps.iter().flat_map(|step| match &step.action {
            Action::Produce(producer) => vec![(step.id, producer)],
            Action::Transact(transactor) => transactor.producers_of(step.id).collect(),
            _ => Vec::new(),
        })
    }

    /// Returns whether transactions write to the topic.
    pub(crate) fn has_transactions(&self, topic: TopicId) -> bool {
        self.steps.iter().any(|step| matches!(&step.action, Action::Transact(plan) if plan.producers.iter().any(|producer| producer.topic == topic)))
    }

    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = (StepId, &SubscriptionPlan)> {
        self.steps.iter().filter_map(|step| match &step.action {
            Action::Subscribe(subscription) => Some((step.id, subscription)),
            _ => None,
        })
    }

    pub(crate) fn has_amqp(&self) -> bool {
        self.cluster.has_all_protocols || self.topics.iter().any(|topic| topic.is_queue)
    }

    pub(crate) fn has_rocketmq(&self) -> bool {
        self.cluster.has_all_protocols
            || self
                .producers()
                .any(|(_, producer)| matches!(producer.client, ProducerClient::RocketMq { .. }))
            || self.subscriptions().any(|(_, subscription)| subscription.rocketmq.is_some())
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = (StepId, &QueuePlan)> {
        self.steps.iter().filter_map(|step| match &step.action {
            Action::Consume(queue) => Some((step.id, queue)),
            _ => None,
        })
    }

    pub(crate) fn operations(&self) -> impl Iterator<Item = (TopicId, &Operation)> {
        self.steps.iter().filter_map(|step| match &step.action {
            Action::Operate { topic, operation } => Some((*topic, operation)),
            _ => None,
        })
    }

    /// Returns whether any of the topic's operations is a wanted one.
    pub(crate) fn has_operation(&self, topic: TopicId, wanted: impl Fn(&Operation) -> bool) -> bool {
        self.operations().any(|(target, operation)| target == topic && wanted(operation))
    }

    /// Returns whether an operation deletes the topic and creates it again.
    pub(crate) fn is_recreated(&self, topic: TopicId) -> bool {
        self.has_operation(topic, |operation| matches!(operation, Operation::Recreate(_)))
    }

    /// Returns whether the topic may refuse a message with an error after which librdkafka gives that message up.
    pub(crate) fn refuses_for_good(&self, topic: TopicId) -> bool {
        self.has_operation(topic, |operation| {
            matches!(
                operation,
                Operation::Restrict(
                    Restriction::Policy("maxMessageSize", _)
                        | Restriction::Quota { action: "producer_exception", .. }
                )
            )
        })
    }

    /// Returns the time by which the plan's suspensions move the clocks.
    pub(crate) fn suspended_time(&self) -> Duration {
        let time = |step: &Step| if let Action::Suspend(time) = step.action { time } else { Duration::ZERO };
        self.steps.iter().map(time).sum()
    }

    pub(crate) fn steps_of(&self, stage: Stage) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.stage == stage)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{:?}", self.cluster)?;
        for (id, topic) in self.topics.iter().enumerate() {
            writeln!(out, "topic {id}: {topic:?}")?;
        }
        let mut steps = Vec::from_iter(&self.steps);
        steps.sort_by_key(|step| (step.stage, step.at));
        for step in steps {
            writeln!(out, "step {} at {:.1?} of {:?}: {:?}", step.id, step.at, step.stage, step.action)?;
        }
        Ok(())
    }
}
