//! Draws the operations on a topic.

use std::time::Duration;

use magnetar_test_history::Limit;

use super::{Focus, Generator};
use crate::plan::{
    Action, CompactionPlan, Deletion, EVICTION, Movement, Operation, Restriction, Setting, Stage, StepId,
    TopicId, TopicKind,
};

const SETTINGS: [Setting; 11] = [
    Setting::NamespacePolicy("maxProducersPerTopic"),
    Setting::NamespacePolicy("maxConsumersPerTopic"),
    Setting::NamespacePolicy("maxSubscriptionsPerTopic"),
    Setting::TopicPolicy("maxProducers"),
    Setting::TopicPolicy("maxConsumers"),
    Setting::TopicPolicy("maxSubscriptionsPerTopic"),
    Setting::Kafka("flush.ms"),
    Setting::Kafka("flush.messages"),
    Setting::Kafka("file.delete.delay.ms"),
    Setting::Schema,
    Setting::Grant,
];

const RESTRICTIVE_POLICIES: [(&str, &str); 9] = [
    ("maxMessageSize", "200"),
    ("maxConsumersPerSubscription", "1"),
    ("maxUnackedMessagesOnConsumer", "2"),
    ("maxUnackedMessagesOnSubscription", "3"),
    ("publishRate", r#"{"publishThrottlingRateInMsg": 3}"#),
    ("dispatchRate", r#"{"dispatchThrottlingRateInMsg": 3, "ratePeriodInSecond": 1}"#),
    ("subscriptionDispatchRate", r#"{"dispatchThrottlingRateInByte": 500, "ratePeriodInSecond": 1}"#),
    ("subscribeRate", r#"{"subscribeThrottlingRatePerConsumer": 1, "ratePeriodInSecond": 5}"#),
    ("delayedDelivery", r#"{"active": true, "tickTime": 1000, "maxDeliveryDelayInMillis": 1000}"#),
];

impl Generator {
    pub(super) fn add_operations(&mut self, topic: TopicId, subscriptions: &[StepId]) {
        for (percent, operation) in self.operations(topic, subscriptions) {
            let repeats =
                !matches!(operation, Operation::Recreate(_) | Operation::Restrict(_) | Operation::Migrate);
            let count =
                if self.dice.percent(percent) { 1 + u64::from(repeats && self.dice.percent(50)) } else { 0 };
            for _ in 0..count {
                self.add(
                    Stage::Turbulence,
                    self.any_time(),
                    Action::Operate { topic, operation: operation.clone() },
                );
            }
        }
        let is_regular = self.plan.topics[topic].kind == TopicKind::Regular;
        if is_regular && self.plan.topics[topic].kafka_settings().is_empty() && self.dice.percent(20) {
            self.add(
                Stage::Turbulence,
                self.any_time(),
                Action::Operate { topic, operation: Operation::RemovePolicies },
            );
        } else if self.chance(20, Focus::Deletion, 70) {
            let at = self.any_time() / 4;
            for setting in SETTINGS {
                let is_early =
                    matches!(setting, Setting::TopicPolicy(_) | Setting::Schema) && self.dice.percent(20);
                let (stage, at) =
                    if is_early { (Stage::Preparation, Duration::ZERO) } else { (Stage::Turbulence, at) };
                if is_regular || matches!(setting, Setting::NamespacePolicy(_)) {
                    self.add(stage, at, Action::Operate { topic, operation: Operation::Write(setting) });
                }
            }
        }
    }

    /// Raises the number of coordinators once or twice. Only names that are first used after that get new coordinators, so
    /// it often happens early.
    pub(super) fn add_coordinators(&mut self) {
        if !self.chance(15, Focus::Transactions, 40) {
            return;
        }
        for count in self.dice.pick(&[vec![32], vec![64], vec![32, 64]]) {
            let at = self.any_time() / self.dice.pick(&[1_u32, 4, 20]);
            let operation = Operation::RaiseCoordinators(count);
            self.add(Stage::Turbulence, at, Action::Operate { topic: 0, operation });
        }
    }

    /// Returns the operations that suit the topic, each with the chance in percent that the plan has it.
    fn operations(&self, topic: TopicId, subscriptions: &[StepId]) -> Vec<(u64, Operation)> {
        let dice = &self.dice;
        let plan = &self.plan.topics[topic];
        let mut operations =
            vec![(30, Operation::UnloadNamespace), (25, Operation::SplitBundle), (25, Operation::Inspect)];
        let move_cursor = |movements: &[Movement]| {
            let subscription = *subscriptions.get(dice.index(2))?;
            Some((30, Operation::MoveCursor { subscription, movement: dice.pick(movements) }))
        };
        let recreation = match self.focus {
            Focus::Deletion => 85,
            Focus::None => 20,
            Focus::Resending | Focus::Cleanup | Focus::Transactions | Focus::Failover => 5,
        };
        let quota = || {
            let action = dice.pick(&["producer_request_hold", "producer_exception", EVICTION]);
            let limits = [
                (2, Limit::Age(Duration::from_secs(2))),
                (2, Limit::Bytes(1_000)),
                (1, Limit::Bytes(50_000)),
            ];
            (12, Operation::Restrict(Restriction::Quota { limit: dice.weighted(&limits), action }))
        };
        match plan.kind {
            TopicKind::NonPersistent => operations.push((30, Operation::UnloadTopic)),
            TopicKind::Migrating => operations.extend([(90, Operation::Migrate), (50, Operation::Reshape)]),
            TopicKind::Scalable { .. } => {
                let deletion = dice.pick(&[Deletion::Forced, Deletion::Abandoned, Deletion::Namespace]);
                operations.extend([
                    (90, Operation::Reshape),
                    (recreation, Operation::Recreate(deletion)),
                    quota(),
                ]);
                operations.extend(move_cursor(&[Movement::SkipAll]).filter(|_| dice.percent(40)));
            }
            TopicKind::Regular => {
                use Deletion::{Abandoned, Forced, Kafka, Namespace, Partition, Unforced};
                use Movement::{Expire, SkipAll, SkipSome, ToNow, ToStart};
                let deletion = dice.weighted(&[
                    (1, Forced),
                    (1, Abandoned),
                    (if plan.partitions > 1 { 3 } else { 1 }, Unforced),
                    (if plan.partitions == 1 { 2 } else { 0 }, Partition),
                    (1, Kafka),
                    (1, Namespace),
                ]);
                operations.extend([
                    (35, Operation::UnloadTopic),
                    (30, Operation::Trim),
                    (15, Operation::Visit),
                    (4, Operation::Truncate),
                    (if self.focus == Focus::Cleanup { 35 } else { 5 }, Operation::DeleteRecords),
                    (recreation, Operation::Recreate(deletion)),
                    (if plan.compaction == CompactionPlan::Manual { 100 } else { 0 }, Operation::Compact),
                    (if plan.partitions > 0 { 25 } else { 0 }, Operation::AddPartition),
                    (
                        if plan.deduplication { 6 } else { 0 },
                        Operation::Restrict(Restriction::NoDeduplication),
                    ),
                    quota(),
                ]);
                let restrict = |(path, value)| (6, Operation::Restrict(Restriction::Policy(path, value)));
                operations.extend(RESTRICTIVE_POLICIES.map(restrict));
                if let Some(&subscription) = subscriptions.first() {
                    operations.push((15, Operation::Restrict(Restriction::Pause(subscription))));
                }
                operations
                    .extend(move_cursor(&[ToStart, ToStart, ToStart, ToNow, SkipSome, SkipAll, Expire]));
            }
        }
        operations
    }
}
