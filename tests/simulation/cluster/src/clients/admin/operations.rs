//! Performs the operations of a plan.

use hyper::StatusCode;
use magnetar_test_history::{Change, Limit, Outcome};
use serde_json::{Value, json};

use super::NO_BODY;
use crate::clients::{Context, kafka, pulsar};
use crate::dice::Dice;
use crate::plan::{EVICTION, Movement, Operation, Restriction, StepId, TopicId};
use crate::world::sleep;

impl Context {
    pub(crate) async fn operate(&self, dice: &Dice, topic: TopicId, operation: &Operation) {
        let plan = &self.plan.topics[topic];
        let partition = dice.index(plan.partition_indexes().len()) as u32;
        let partition_path = self.partition_path(topic, partition);
        let namespace = self.namespace_path(topic);
        let (method, path, body) = match *operation {
            Operation::UnloadTopic => ("PUT", format!("{partition_path}/unload"), Value::Null),
            Operation::UnloadNamespace => ("PUT", format!("{namespace}/unload"), Value::Null),
            Operation::SplitBundle => {
                let found = self
                    .admin("GET", &format!("/lookup/v2/topic/{partition_path}/bundle"), NO_BODY)
                    .await
                    .body;
                let bundle = found.as_str().unwrap_or_default();
                ("PUT", format!("{namespace}/{bundle}/split?unload={}", dice.percent(50)), Value::Null)
            }
            Operation::Trim => ("POST", format!("{partition_path}/trim"), Value::Null),
            Operation::Compact => ("PUT", format!("{partition_path}/compaction"), Value::Null),
            Operation::Offload { deletion_lag } => {
                let policies = json!({
                    "managedLedgerOffloadThresholdInBytes": 0,
                    "managedLedgerOffloadDeletionLagInMillis": deletion_lag.as_millis() as u64,
                });
                ("POST", format!("{namespace}/offloadPolicies"), policies)
            }
            Operation::BackUp => return self.back_up(dice, topic).await,
            Operation::AddPartition => {
                ("POST", format!("{}/partitions", self.topic_path(topic)), json!(plan.partitions + 1))
            }
            Operation::RaiseCoordinators(count) => ("POST", "brokers/coordinators".to_owned(), json!(count)),
            Operation::RemovePolicies => {
                ("DELETE", format!("{}/policies", self.topic_path(topic)), Value::Null)
            }
            Operation::Migrate => {
                ("POST", format!("scalable/{}/migrate?force=true", plan.path()), Value::Null)
            }
            Operation::Reshape => return self.reshape(dice, topic).await,
            Operation::MoveCursor { subscription, movement } => {
                return self.move_cursor(topic, partition, subscription, movement).await;
            }
            Operation::Truncate => {
                let path = format!("{partition_path}/truncate");
                return self.cause(&[Change::Purge { topic }], "DELETE", &path).await;
            }
            Operation::DeleteRecords => return kafka::admin::delete_records(self, topic, partition).await,
            Operation::Recreate(deletion) => return self.recreate(dice, topic, deletion).await,
            Operation::Write(setting) => return self.write_setting(dice, topic, setting).await,
            Operation::Restrict(restriction) => return self.restrict(dice, topic, restriction).await,
            Operation::Inspect => return self.inspect(dice, topic).await,
            Operation::Visit => return pulsar::visitor::visit(self, dice, topic, partition).await,
        };
        let status = self.admin(method, &path, &body).await.status;
        self.history.note(format!("{operation:?} on topic {topic} returned {status}"));
    }

    /// Sends a request that makes these changes, or some of them if it fails.
    async fn cause(&self, changes: &[Change], method: &str, path: &str) {
        let requests = Vec::from_iter(changes.iter().map(|change| self.history.request(change.clone())));
        let response = self.admin(method, path, NO_BODY).await;
        for request in requests {
            self.record_response(request, &response, Outcome::Failed);
        }
    }

    async fn move_cursor(&self, topic: TopicId, partition: u32, reader: StepId, movement: Movement) {
        let path = self.subscription_path(topic, reader);
        let name = pulsar::consumer::subscription_name(reader);
        let rewind = Change::Rewind { reader, partition: None };
        let skip = Change::Skip { reader };
        let (changes, path) = match movement {
            Movement::ToStart => (vec![rewind], format!("{path}/resetcursor/1")),
            Movement::ToNow => {
                (vec![rewind, skip], format!("{path}/resetcursor/{}", self.cluster.clients.unix_ms()))
            }
            Movement::SkipSome => {
                (vec![skip], format!("{}/subscription/{name}/skip/3", self.partition_path(topic, partition)))
            }
            Movement::SkipAll if self.plan.topics[topic].has_segments() => {
                (vec![skip], format!("{path}/skip-all"))
            }
            Movement::SkipAll => (vec![skip], format!("{path}/skip_all")),
            Movement::Expire => (vec![skip], format!("{path}/expireMessages/1")),
        };
        self.cause(&changes, "POST", &path).await;
    }

    async fn reshape(&self, dice: &Dice, topic: TopicId) {
        let path = format!("scalable/{}", self.plan.topics[topic].path());
        for _ in 0..dice.between(1..=4) {
            let layout = self.admin("GET", &path, NO_BODY).await.body;
            let segments = layout["segments"].as_object().into_iter().flat_map(|segments| segments.values());
            let mut active = Vec::from_iter(segments.filter(|segment| segment["state"] == "ACTIVE"));
            active.sort_by_key(|segment| segment["hashRange"]["start"].as_u64());
            let ids = Vec::from_iter(active.iter().map(|segment| &segment["segmentId"]));
            let change = match ids.get(dice.index(ids.len().max(1))..) {
                Some([id, ..]) if dice.percent(10) => format!("rebucket/{id}?bucketCount=2"),
                Some([id, next, ..]) if dice.percent(60) => format!("merge/{id}/{next}"),
                Some([id, ..]) => format!("split/{id}"),
                _ => return,
            };
            let status = self.admin("POST", &format!("{path}/{change}"), NO_BODY).await.status;
            self.history.note(format!("{change} on topic {topic} returned {status}"));
            sleep(dice.millis(0..=3_000)).await;
        }
    }

    async fn restrict(&self, dice: &Dice, topic: TopicId, restriction: Restriction) {
        // No response is recorded, because a broker may apply the policy until the cluster has healed.
        let body = match restriction {
            Restriction::Policy(_, value) => serde_json::from_str(value).expect("a policy's value is JSON"),
            Restriction::Quota { limit, action } => {
                if action == EVICTION {
                    self.history.request(Change::Evict { topic, limit });
                }
                match limit {
                    Limit::Age(age) => json!({ "limitTime": age.as_secs(), "policy": action }),
                    Limit::Bytes(bytes) => json!({ "limitSize": bytes, "policy": action }),
                }
            }
            Restriction::NoDeduplication => {
                self.history.request(Change::SuspendDeduplication { topic });
                json!(false)
            }
            Restriction::Pause(_) => Value::Null,
        };
        let status = self.admin("POST", &self.restriction_path(topic, restriction), &body).await.status;
        self.history.note(format!("{restriction:?} on topic {topic} returned {status}"));
        sleep(dice.millis(0..=dice.pick(&[100, 15_000]))).await;
        self.lift(topic, restriction).await;
    }

    pub(crate) async fn lift(&self, topic: TopicId, restriction: Restriction) {
        self.admin_until(
            "DELETE",
            &self.restriction_path(topic, restriction),
            NO_BODY,
            StatusCode::NOT_FOUND,
        )
        .await;
    }

    fn restriction_path(&self, topic: TopicId, restriction: Restriction) -> String {
        match restriction {
            Restriction::Policy(policy, _) => format!("{}/{policy}", self.topic_path(topic)),
            Restriction::NoDeduplication => format!("{}/deduplicationEnabled", self.topic_path(topic)),
            Restriction::Pause(reader) => {
                let name = pulsar::consumer::subscription_name(reader);
                format!("{}/reader/{name}/pause?groupNamespace=none", self.topic_path(topic))
            }
            Restriction::Quota { limit, .. } => {
                let kind = if matches!(limit, Limit::Age(_)) { "message_age" } else { "destination_storage" };
                format!("{}/backlogQuota?backlogQuotaType={kind}", self.namespace_path(topic))
            }
        }
    }
}
