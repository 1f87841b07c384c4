//! The operations that an administrator performs on tenants, namespaces and topics.

use hyper::StatusCode;
use magnetar_common::metadata::MetadataStore;
use serde_json::{Value, json};

use super::Context;
use super::pulsar::consumer::subscription_name;
use super::pulsar::dead_letters;
use crate::cluster::CLUSTER_NAME;
use crate::dice::Dice;
use crate::history::{Event, Rule, Upheaval};
use crate::plan::{Operation, StepId, TopicId};
use crate::world::{now, sleep};

const EXISTS: Option<StatusCode> = Some(StatusCode::CONFLICT);
const IS_GONE: Option<StatusCode> = Some(StatusCode::NOT_FOUND);
/// The first value of a policy. The workload stays far below this limit.
const POLICY_VALUE_MIN: i64 = 100_000;

impl Context {
    fn topic_path(&self, topic: TopicId) -> String {
        format!("persistent/{}", self.plan.topics[topic].path())
    }

    fn namespace_path(&self, topic: TopicId) -> String {
        format!("namespaces/{}", self.plan.topics[topic].namespace)
    }

    /// Creates the topic with its tenant, namespace, policies and subscriptions.
    pub(crate) async fn set_up(&self, topic: TopicId) {
        let plan = &self.plan.topics[topic];
        let tenant = json!({ "allowedClusters": [CLUSTER_NAME] });
        self.admin_until("PUT", &format!("tenants/{}", plan.tenant), &tenant, EXISTS).await;
        let namespace = self.namespace_path(topic);
        self.admin_until("PUT", &namespace, &Value::Null, EXISTS).await;
        self.admin_until("POST", &format!("{namespace}/deduplication"), &json!(plan.deduplication), None)
            .await;
        if plan.is_retained {
            let for_ever = json!({ "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 });
            self.admin_until("POST", &format!("{namespace}/retention"), &for_ever, None).await;
        }
        if let Some(ttl) = plan.message_ttl {
            self.admin_until("POST", &format!("{namespace}/messageTTL"), &json!(ttl.as_secs()), None).await;
        }
        if plan.has_dead_letters {
            let policy = json!({ "maxRedeliverCount": 1 });
            self.admin_until("POST", &format!("{namespace}/deadLetterPolicy"), &policy, None).await;
        }
        self.create_topic(topic).await;
        for (step, _) in self.plan.subscriptions().filter(|(_, subscription)| subscription.topic == topic) {
            self.admin_until("PUT", &self.subscription_path(topic, step), &Value::Null, EXISTS).await;
        }
    }

    fn subscription_path(&self, topic: TopicId, step: StepId) -> String {
        format!("{}/subscription/{}", self.topic_path(topic), subscription_name(step))
    }

    /// Creates the topic unless it exists.
    pub(crate) async fn create_topic(&self, topic: TopicId) {
        let path = self.topic_path(topic);
        match self.plan.topics[topic].partitions {
            0 => self.admin_until("PUT", &path, &Value::Null, EXISTS).await,
            count => self.admin_until("PUT", &format!("{path}/partitions"), &json!(count), EXISTS).await,
        };
    }

    pub(crate) async fn operate(&self, dice: &Dice, topic: TopicId, operation: &Operation) {
        let plan = &self.plan.topics[topic];
        let partition = dice.index(plan.partition_indexes().len()) as u32;
        let partition_path = plan.pulsar_name(partition).replace("://", "/");
        let namespace = self.namespace_path(topic);
        let none = &Value::Null;
        let response = match *operation {
            Operation::UnloadTopic => self.admin("PUT", &format!("{partition_path}/unload"), none).await,
            Operation::UnloadNamespace => self.admin("PUT", &format!("{namespace}/unload"), none).await,
            Operation::SplitBundle => {
                let path = format!("{namespace}/LARGEST/split?unload={}", dice.percent(50));
                self.admin("PUT", &path, none).await
            }
            Operation::Trim => self.admin("POST", &format!("{partition_path}/trim"), none).await,
            Operation::Compact => self.admin("PUT", &format!("{partition_path}/compaction"), none).await,
            Operation::AddPartition => {
                let path = format!("{}/partitions", self.topic_path(topic));
                self.admin("POST", &path, &json!(plan.partitions + 1)).await
            }
            Operation::Rewind { subscription } => {
                let path = format!("{}/resetcursor/1", self.subscription_path(topic, subscription));
                return self.cause(Upheaval::Rewind(subscription), "POST", &path, None).await;
            }
            Operation::Recreate => {
                let partitions = if plan.partitions == 0 { "" } else { "/partitions" };
                let path = format!("{}{partitions}?force=true", self.topic_path(topic));
                self.cause(Upheaval::Deletion(topic), "DELETE", &path, IS_GONE).await;
                sleep(dice.millis(0..=2_000)).await;
                if plan.partitions > 0 {
                    self.expect_no_partitions(topic).await;
                }
                return self.create_topic(topic).await;
            }
            Operation::SetPolicy { path, on_topic } => {
                return self.set_policy(dice, &self.policy_path(topic, path, on_topic)).await;
            }
        };
        self.history
            .record(Event::Note(format!("{operation:?} on topic {topic} returned {}", response.status)));
    }

    /// Looks into the metadata store, because no request shows a partition whose partitioned topic is missing.
    async fn expect_no_partitions(&self, topic: TopicId) {
        let prefix =
            format!("/managed-ledgers/{}/persistent/orders-partition-", self.plan.topics[topic].namespace);
        let records =
            self.cluster.metadata.store.scan(&prefix, None, 1).await.expect("the store is in memory");
        if let Some((key, _)) = records.first() {
            self.history.wrong(Rule::DeletedIsGone, format!("{key} exists after its topic was deleted"));
        }
    }

    async fn cause(&self, upheaval: Upheaval, method: &str, path: &str, accepted: Option<StatusCode>) {
        let began = now();
        let response = self.admin_until(method, path, &Value::Null, accepted).await;
        let has_unanswered_attempt = response.has_unanswered_attempt;
        self.history.record(Event::Completed { upheaval, began, has_unanswered_attempt });
    }

    pub(crate) fn policy_path(&self, topic: TopicId, policy: &str, on_topic: bool) -> String {
        format!("{}/{policy}", if on_topic { self.topic_path(topic) } else { self.namespace_path(topic) })
    }

    async fn set_policy(&self, dice: &Dice, path: &str) {
        for value in POLICY_VALUE_MIN..POLICY_VALUE_MIN + 3 {
            let response = self.admin_until("POST", path, &json!(value), None).await;
            if response.has_unanswered_attempt {
                self.history.record(Event::Wrote { register: path.into(), value, is_confirmed: false });
            }
            self.history.record(Event::Wrote { register: path.into(), value, is_confirmed: true });
            sleep(dice.millis(0..=5)).await;
        }
    }

    pub(crate) async fn read_policy(&self, path: &str) {
        let value = self.admin_until("GET", path, &Value::Null, None).await.body.as_i64();
        self.history.record(Event::Read { register: path.into(), value });
    }

    /// Returns whether the subscription has no backlog on any partition or on its dead-letter topic.
    pub(crate) async fn is_drained(&self, topic: TopicId, step: StepId) -> bool {
        let plan = &self.plan.topics[topic];
        let partitions = plan.partition_indexes().map(|index| plan.pulsar_name(index).replace("://", "/"));
        let dead_letters = format!("persistent/{}", dead_letters::topic_path(plan, step));
        for path in partitions.chain(plan.has_dead_letters.then_some(dead_letters)).collect::<Vec<_>>() {
            let stats = self.admin("GET", &format!("{path}/stats"), &Value::Null).await.body;
            if stats["subscriptions"][subscription_name(step)]["msgBacklog"] != 0 {
                return false;
            }
        }
        true
    }

    pub(crate) async fn delete_tenant(&self, tenant: &str) {
        self.admin_until("DELETE", &format!("tenants/{tenant}?force=true"), &Value::Null, IS_GONE).await;
    }
}
