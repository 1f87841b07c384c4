//! Reads the state of topics and brokers, as monitoring and operators do.

use std::time::Duration;

use hyper::StatusCode;
use magnetar_test_history::Rule;

use super::{NO_BODY, UNUSED_SUBSCRIPTION};
use crate::clients::pulsar::consumer::subscription_name;
use crate::clients::pulsar::dead_letters;
use crate::clients::{Context, amqp};
use crate::dice::Dice;
use crate::plan::{CLOCK_SKEW_MAX, SUBSCRIPTION_EXPIRY, StepId, TopicId, TopicKind};
use crate::world::{now, sleep};

const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(5);

const TOPIC_PAGES: [&str; 17] = [
    "stats?getPreciseBacklog=true&subscriptionBacklogSize=true&getEarliestTimeInBacklog=true",
    "internalStats",
    "internal-info",
    "why",
    "timeline",
    "lastMessageId",
    "examinemessage?initialPosition=earliest&messagePosition=2",
    "examinemessage?initialPosition=latest&messagePosition=1",
    "messageid/1767225615000",
    "messages",
    "messages/page",
    "compaction",
    "subscriptions",
    "properties",
    "kafkaGroups",
    "backlogQuotaMap?applied=true",
    "retention?applied=true",
];
const SUBSCRIPTION_PAGES: [&str; 3] = ["why", "position/2", "properties"];
const NAMESPACE_PAGES: [&str; 3] = ["topics", "summary", "bundles"];
const BROKER_PAGES: [&str; 7] = [
    "/metrics/",
    "brokers/health",
    "brokers/configuration/runtime",
    "broker-stats/topics",
    "broker-stats/overview",
    "broker-stats/top",
    "broker-stats/load-report",
];

impl Context {
    /// Reads random pages. The responses are not checked, but the reads must not disturb anything else.
    pub(super) async fn inspect(&self, dice: &Dice, topic: TopicId) {
        let partitions = self.plan.topics[topic].partition_indexes().len();
        let subscriptions = self.plan.subscriptions().filter(|(_, plan)| plan.topic == topic);
        let subscriptions = Vec::from_iter(subscriptions.map(|(step, _)| subscription_name(step)));
        for _ in 0..dice.between(1..=20) {
            let partition = self.partition_path(topic, dice.index(partitions) as u32);
            let subscription =
                subscriptions.get(dice.index(2)).map(|name| format!("{partition}/subscription/{name}"));
            let (method, path) = match (dice.index(10), subscription) {
                (0, Some(subscription)) => ("POST", format!("{subscription}/analyzeBacklog")),
                (1 | 2, Some(subscription)) => {
                    ("GET", format!("{subscription}/{}", dice.pick(&SUBSCRIPTION_PAGES)))
                }
                (3, _) => ("GET", format!("{}/{}", self.namespace_path(topic), dice.pick(&NAMESPACE_PAGES))),
                (4, _) => ("GET", dice.pick(&BROKER_PAGES).to_owned()),
                _ => ("GET", format!("{partition}/{}", dice.pick(&TOPIC_PAGES))),
            };
            let status = self.attempt(method, &path, NO_BODY).await.map(|response| response.status);
            tracing::debug!("{method} {path} returned {status:?}");
            if status.is_err() && dice.percent(50) {
                return;
            }
            sleep(dice.millis(0..=500)).await;
        }
    }

    /// Returns the subscription's backlog on all partitions and on its dead-letter topic, or `u64::MAX` if it is unknown.
    pub(crate) async fn subscription_backlog(&self, topic: TopicId, step: StepId) -> u64 {
        let plan = &self.plan.topics[topic];
        let scalable = format!("scalable/{}", plan.path());
        let mut paths = if plan.kind == TopicKind::NonPersistent {
            Vec::new()
        } else if plan.has_segments() && self.admin("GET", &scalable, NO_BODY).await.status.is_success() {
            vec![scalable]
        } else {
            Vec::from_iter(plan.partition_indexes().map(|index| self.partition_path(topic, index)))
        };
        paths.extend(
            plan.has_dead_letters.then(|| format!("persistent/{}", dead_letters::topic_path(plan, step))),
        );
        let mut total: u64 = 0;
        for path in paths {
            let stats = self.admin("GET", &format!("{path}/stats"), NO_BODY).await.body;
            let backlog = stats["subscriptions"][subscription_name(step)]["msgBacklog"].as_u64();
            total = total.saturating_add(backlog.unwrap_or(u64::MAX));
        }
        total
    }

    /// Returns whether the topic's namespace has no delayed or undecided message of RocketMQ.
    pub(crate) async fn holds_nothing(&self, topic: TopicId) -> bool {
        for log in ["__rocketmq_delayed", "__rocketmq_half"] {
            let path = format!("persistent/{}/{log}/stats", self.plan.topics[topic].namespace);
            let stats = self.admin("GET", &path, NO_BODY).await;
            if stats.status != StatusCode::NOT_FOUND
                && stats.body["subscriptions"]["rocketmq"]["msgBacklog"] != 0
            {
                return false;
            }
        }
        true
    }

    /// Returns the backlog of an AMQP queue and of the queue of its dead letters, in entries.
    pub(crate) async fn queue_backlog(&self, topic: TopicId) -> u32 {
        let mut backlog = 0;
        let is_chained = self.plan.queues().any(|(_, plan)| plan.topic == topic && plan.chains_dead_letters);
        for queue in
            [Some(amqp::QUEUE), is_chained.then_some(amqp::WAITING_LETTERS), Some(amqp::DEAD_LETTERS)]
                .into_iter()
                .flatten()
        {
            let path = format!("persistent/{}/{queue}/stats", self.plan.topics[topic].namespace);
            let stats = self.admin("GET", &path, NO_BODY).await.body;
            // A backlog that cannot be read does not count as empty.
            backlog += stats["subscriptions"]["amqp"]["msgBacklog"].as_u64().map_or(1, |count| count as u32);
        }
        backlog
    }

    /// Requires that the topic has its unused subscription until that expires, and waits for its deletion afterwards.
    pub(crate) async fn check_subscription_expiry(&self, topic: TopicId) {
        if !self.plan.topics[topic].expires_subscriptions {
            return;
        }
        let path = format!("{}/subscriptions", self.partition_path(topic, 0));
        // The subscription was created after the start of the run, and before the first suspension.
        let has_expired = self.plan.suspended_time() > SUBSCRIPTION_EXPIRY + 2 * CLOCK_SKEW_MAX;
        loop {
            let names = self.admin_until("GET", &path, NO_BODY, StatusCode::OK).await.body;
            let exists = names.as_array().is_some_and(|names| names.contains(&UNUSED_SUBSCRIPTION.into()));
            if !exists && now() + 2 * CLOCK_SKEW_MAX < SUBSCRIPTION_EXPIRY {
                self.history
                    .wrong(Rule::NothingLost, format!("a subscription of topic {topic} expired early"));
            }
            if !exists || !has_expired {
                return;
            }
            sleep(EXPIRY_POLL_INTERVAL).await;
        }
    }
}
