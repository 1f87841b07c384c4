//! Creates and deletes tenants, namespaces and topics.

use std::collections::BTreeSet;

use hyper::StatusCode;
use magnetar_common::layout::PARTITIONED_TOPICS;
use magnetar_common::metadata::MetadataStore;
use magnetar_test_history::{Change, Outcome, Rule, Scope};
use serde_json::{Value, json};

use super::{NO_BODY, Response, UNUSED_SUBSCRIPTION};
use crate::clients::pulsar::consumer::subscription_name;
use crate::clients::{Context, Retry, amqp, kafka};
use crate::cluster::CLUSTER_NAME;
use crate::dice::Dice;
use crate::plan::{
    CompactionPlan, Deletion, RetentionPlan, SUBSCRIPTION_EXPIRY, TopicId, TopicKind, TopicPlan,
};
use crate::world::sleep;

impl Context {
    /// Creates the topic with its tenant, namespace, policies and subscriptions, as far as they are missing.
    pub(crate) async fn set_up(&self, topic: TopicId) {
        while let Err(retry) = self.try_to_set_up(topic).await {
            retry.back_off(&self.cluster.world.dice).await;
        }
    }

    /// Creates the topic's tenant and namespace with their policies, as far as they are missing.
    pub(crate) async fn set_up_namespace(&self, topic: TopicId) {
        while let Err(retry) = self.try_to_set_up_namespace(topic).await {
            retry.back_off(&self.cluster.world.dice).await;
        }
    }

    async fn try_to_set_up_namespace(&self, topic: TopicId) -> Result<(), Retry> {
        let plan = &self.plan.topics[topic];
        let namespace = self.namespace_path(topic);
        self.ensure(
            "PUT",
            &format!("tenants/{}", plan.tenant),
            &json!({ "allowedClusters": [CLUSTER_NAME] }),
        )
        .await?;
        self.ensure("PUT", &namespace, NO_BODY).await?;
        for (policy, value) in namespace_policies(plan) {
            self.ensure("POST", &format!("{namespace}/{policy}"), &value).await?;
        }
        Ok(())
    }

    async fn try_to_set_up(&self, topic: TopicId) -> Result<(), Retry> {
        self.try_to_set_up_namespace(topic).await?;
        let plan = &self.plan.topics[topic];
        let path = self.topic_path(topic);
        match (plan.kind, plan.partitions) {
            (TopicKind::Scalable { .. }, count) => {
                self.ensure("PUT", &format!("{path}?numInitialSegments={}", count.max(1)), NO_BODY).await?;
            }
            _ if plan.is_created_by_kafka => kafka::admin::create_topic(self, topic).await?,
            (_, 0) => self.ensure("PUT", &path, NO_BODY).await?,
            (_, count) => self.ensure("PUT", &format!("{path}/partitions"), &json!(count)).await?,
        }
        if !plan.kafka_settings().is_empty() {
            kafka::admin::alter_settings(self, topic, &plan.kafka_settings()).await?;
        }
        if plan.is_queue {
            amqp::declare(self, topic).await?;
        }
        let earliest = json!({ "ledgerId": -1, "entryId": -1 });
        if plan.expires_subscriptions {
            let path = format!("{}/subscription/{UNUSED_SUBSCRIPTION}", self.partition_path(topic, 0));
            self.ensure("PUT", &path, &earliest).await?;
        }
        for (step, _) in self.plan.subscriptions().filter(|(_, subscription)| subscription.topic == topic) {
            let paths = match plan.kind {
                TopicKind::NonPersistent => Vec::new(),
                TopicKind::Scalable { .. } => vec![self.subscription_path(topic, step)],
                // A request for the whole topic would auto-create a deleted topic without its partitions.
                TopicKind::Regular | TopicKind::Migrating => {
                    Vec::from_iter(plan.partition_indexes().map(|index| {
                        format!(
                            "{}/subscription/{}",
                            self.partition_path(topic, index),
                            subscription_name(step)
                        )
                    }))
                }
            };
            for path in paths {
                self.ensure("PUT", &path, &earliest).await?;
            }
        }
        Ok(())
    }

    /// Sends a request that creates or sets something, which may exist already.
    async fn ensure(&self, method: &str, path: &str, body: &Value) -> Result<(), Retry> {
        let Response { status, body, .. } = self.attempt(method, path, body).await?;
        let is_done = status.is_success() || (method == "PUT" && status == StatusCode::CONFLICT);
        if is_done { Ok(()) } else { Err(Retry(format!("{method} {path} returned {status} {body}"))) }
    }

    pub(super) async fn recreate(&self, dice: &Dice, topic: TopicId, deletion: Deletion) {
        let plan = &self.plan.topics[topic];
        let scope = match deletion {
            Deletion::Partition => Scope::Partition,
            Deletion::Namespace => Scope::Namespace,
            _ => Scope::Topic,
        };
        let request = self.history.request(Change::Delete { topic, scope });
        // Unlimited retention keeps the new topic's messages until its subscriptions exist. The namespace's
        // policies apply at once, but the topic's own settings are missing for a while.
        // A queue starts with the message that follows its declaration.
        let is_protected =
            plan.retention == RetentionPlan::Unlimited && plan.kafka_settings().is_empty() && !plan.is_queue;
        let is_partitioned = plan.kind == TopicKind::Regular && plan.partitions > 0;
        let reconfiguration = (scope == Scope::Namespace || !is_protected)
            .then(|| self.history.request(Change::Reconfigure { topic }));
        let path = match scope {
            Scope::Partition => self.partition_path(topic, 0),
            Scope::Namespace => self.namespace_path(topic),
            Scope::Topic => {
                format!("{}{}", self.topic_path(topic), if is_partitioned { "/partitions" } else { "" })
            }
        };
        let path = format!("{path}?force={}", deletion != Deletion::Unforced);
        let response = match deletion {
            Deletion::Kafka => {
                kafka::admin::delete_topic(self, topic, request).await;
                None
            }
            Deletion::Abandoned => self.attempt("DELETE", &path, NO_BODY).await.ok(),
            Deletion::Unforced => Some(self.admin("DELETE", &path, NO_BODY).await),
            Deletion::Forced | Deletion::Partition | Deletion::Namespace => {
                Some(self.admin_until("DELETE", &path, NO_BODY, StatusCode::NOT_FOUND).await)
            }
        };
        let mut is_deleted = false;
        if let Some(response) = response {
            let is_refused =
                response.status == StatusCode::PRECONDITION_FAILED && deletion == Deletion::Unforced;
            self.record_response(
                request,
                &response,
                if is_refused { Outcome::Refused } else { Outcome::Failed },
            );
            if let Some(reconfiguration) = reconfiguration.filter(|_| is_refused) {
                self.record_response(reconfiguration, &response, Outcome::Refused);
            }
            is_deleted = response.status.is_success();
        }
        sleep(dice.millis(0..=2_000)).await;
        if is_deleted && is_partitioned {
            self.expect_no_partitions(topic).await;
        }
        self.set_up(topic).await;
    }

    /// Looks into the metadata store, because no request shows a partition whose partitioned topic is missing.
    async fn expect_no_partitions(&self, topic: TopicId) {
        let name = format!("{}/persistent/orders", self.plan.topics[topic].namespace);
        let first_key = async |prefix: String| {
            let records = self.cluster.metadata.store.scan(&prefix, None, 1).await;
            records.expect("the store is in memory").pop().map(|(key, _)| key)
        };
        // A Kafka client may have created the partitioned topic again.
        let is_partitioned = first_key(format!("{PARTITIONED_TOPICS}/{name}")).await.is_some();
        if let Some(key) =
            first_key(format!("/managed-ledgers/{name}-partition-")).await.filter(|_| !is_partitioned)
        {
            self.history.wrong(Rule::DeletedIsGone, format!("{key} exists after its topic was deleted"));
        }
    }

    pub(crate) async fn delete_tenants(&self) {
        let topics = &self.plan.topics;
        for tenant in BTreeSet::from_iter(topics.iter().map(|topic| &topic.tenant)) {
            let owned = (0..topics.len()).filter(|topic| topics[*topic].tenant == *tenant);
            let delete = |topic| self.history.request(Change::Delete { topic, scope: Scope::Namespace });
            let requests = Vec::from_iter(owned.map(delete));
            let path = format!("tenants/{tenant}?force=true");
            let response = self.admin_until("DELETE", &path, NO_BODY, StatusCode::NOT_FOUND).await;
            // Status 404 means that an earlier attempt has finished.
            for request in requests {
                self.record_response(request, &response, Outcome::Applied);
            }
        }
    }
}

fn namespace_policies(plan: &TopicPlan) -> Vec<(&'static str, Value)> {
    let mut policies = vec![("deduplication", json!(plan.deduplication))];
    let minutes = match plan.retention {
        RetentionPlan::Unlimited => Some(-1),
        RetentionPlan::OneMinute => Some(1),
        RetentionPlan::None | RetentionPlan::KafkaTime(_) | RetentionPlan::KafkaBytes(_) => None,
    };
    policies.extend(
        minutes.map(|time| ("retention", json!({ "retentionTimeInMinutes": time, "retentionSizeInMB": -1 }))),
    );
    policies.extend(plan.message_ttl.map(|ttl| ("messageTTL", json!(ttl.as_secs()))));
    policies.extend(plan.has_dead_letters.then(|| ("deadLetterPolicy", json!({ "maxRedeliverCount": 1 }))));
    policies.extend(
        plan.expires_subscriptions
            .then(|| ("subscriptionExpirationTime", json!(SUBSCRIPTION_EXPIRY.as_secs() / 60))),
    );
    if let CompactionPlan::Threshold(bytes) = plan.compaction {
        policies.push(("compactionThreshold", json!(bytes)));
    }
    if plan.kind == (TopicKind::Scalable { scales_itself: true }) {
        let policy = json!({
            "maxSegments": 4,
            "splitMsgRateInThreshold": 3,
            "mergeMsgRateInThreshold": 1,
            "splitCooldownSeconds": 1,
            "mergeCooldownSeconds": 1,
            "mergeWindowSeconds": 1,
        });
        policies.push(("scalableTopicAutoScalePolicy", policy));
    }
    policies
}
