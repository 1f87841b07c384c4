//! Draws RocketMQ's producers and consumer groups.

use std::time::Duration;

use magnetar_proto_pulsar::api::command_subscribe::SubType;

use super::Generator;
use crate::plan::{
    Action, Batching, CompactionPlan, ConsumeMode, ProducerClient, ProducerPlan, RetentionPlan, Stage,
    SubscriptionPlan, TopicId, TopicKind,
};

/// The retention that Kafka's CreateTopics gives a topic without a policy.
const KAFKA_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// An upper bound for the time that a run takes outside its idleness, until its readers have finished.
const ACTIVE_TIME_MAX: Duration = Duration::from_secs(6 * 60 * 60);

impl Generator {
    pub(super) fn add_rocketmq(&mut self) {
        for topic in 0..self.plan.topics.len() {
            // A send would auto-create a deleted topic with other partitions, and an offset would outlive its topic.
            if self.plan.topics[topic].kind != TopicKind::Regular
                || self.plan.is_recreated(topic)
                || !self.dice.percent(50)
            {
                continue;
            }
            if !self.has_exclusive_producer(topic) {
                for _ in 0..self.dice.between(1..=2) {
                    self.add(
                        Stage::Turbulence,
                        self.client_start(),
                        Action::Produce(self.rocketmq_producer(topic)),
                    );
                }
            }
            if self.can_have_group(topic) {
                self.add_reader(Action::Subscribe(self.group(topic)));
            }
        }
    }

    /// A group reads by offset, so it skips what has expired or was compacted, and knows neither chunks nor delivery times.
    fn can_have_group(&self, topic: TopicId) -> bool {
        let plan = &self.plan.topics[topic];
        let is_special = |client| {
            matches!(client, ProducerClient::Pulsar(client)
                if matches!(client.batching, Batching::Delayed | Batching::CppWithDelays | Batching::Chunks))
        };
        plan.compaction == CompactionPlan::None
            && !self.can_reach_retention(topic)
            && !plan.has_dead_letters
            && !self
                .plan
                .producers()
                .any(|(_, producer)| producer.topic == topic && is_special(producer.client))
    }

    /// Returns whether a retention policy can remove a message before the readers have finished.
    fn can_reach_retention(&self, topic: TopicId) -> bool {
        let plan = &self.plan.topics[topic];
        let mut run_time = ACTIVE_TIME_MAX;
        for step in self.plan.steps_of(Stage::Idleness) {
            if let Action::Suspend(time) | Action::Idle(time) = step.action {
                run_time += time;
            }
        }
        match plan.retention {
            RetentionPlan::Unlimited => false,
            RetentionPlan::None => plan.is_created_by_kafka && run_time >= KAFKA_RETENTION,
            RetentionPlan::OneMinute | RetentionPlan::KafkaTime(_) | RetentionPlan::KafkaBytes(_) => true,
        }
    }

    fn rocketmq_producer(&self, topic: TopicId) -> ProducerPlan {
        ProducerPlan {
            topic,
            partition: self.dice.index(self.plan.topics[topic].partition_indexes().len()) as u32,
            client: ProducerClient::RocketMq { held_percent: self.dice.pick(&[0, 30, 100]) },
            messages: self.dice.pick(&[10, 60, 200]),
            payload_bytes_max: self.dice.pick(&[10, 300, 5_000]),
            tombstone_percent: 0,
            mishap_percent: self.dice.pick(&[0, 5, 25]),
        }
    }

    fn group(&self, topic: TopicId) -> SubscriptionPlan {
        let dice = &self.dice;
        // Dead letters are read at the end, and may expire during a suspension.
        let may_give_up =
            !self.plan.steps_of(Stage::Idleness).any(|step| matches!(step.action, Action::Suspend(_)));
        let gives_up = may_give_up && dice.percent(50);
        let retries_max = if gives_up { dice.between(0..=2) as u32 } else { 10_000 };
        let pop = ConsumeMode::Pop { is_ordered: dice.percent(35), retries_max };
        let mode = dice.pick(&[ConsumeMode::Pull { sends_back: gives_up }, pop]);
        SubscriptionPlan {
            kind: SubType::Shared,
            consumers: dice.between(1..=3) as u32,
            transactions: None,
            rocketmq: Some(mode),
            ..self.subscription(topic)
        }
    }
}
