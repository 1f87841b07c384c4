//! Writes and reads the policies, settings, schemas and permissions that do not affect the workload.

use hyper::StatusCode;
use magnetar_test_history::{Change, Event, Outcome, Register, Scope};
use serde_json::json;

use super::{NO_BODY, Response};
use crate::clients::{Context, kafka};
use crate::dice::Dice;
use crate::plan::{Setting, TopicId};
use crate::world::{now, sleep};

/// The first value of a limit. The workload stays far below it.
const VALUE_MIN: i64 = 100_000;
const SCHEMA: &str = r#"{"type": "record", "name": "Order", "fields": []}"#;

fn register(topic: TopicId, setting: Setting) -> Register {
    let scope = match setting {
        Setting::NamespacePolicy(_) => Scope::Namespace,
        Setting::TopicPolicy(_) | Setting::Kafka(_) | Setting::Schema => Scope::Topic,
        Setting::Grant => Scope::Partition,
    };
    Register { name: format!("{setting:?} of topic {topic}"), topic, scope }
}

impl Context {
    fn setting_path(&self, topic: TopicId, setting: Setting) -> String {
        match setting {
            Setting::NamespacePolicy(policy) => format!("{}/{policy}", self.namespace_path(topic)),
            Setting::TopicPolicy(policy) => format!("{}/{policy}", self.topic_path(topic)),
            Setting::Schema => format!("schemas/{}/schema", self.plan.topics[topic].path()),
            Setting::Grant => format!("{}/permissions/auditor", self.partition_path(topic, 0)),
            Setting::Kafka(_) => unreachable!("Kafka's settings are not in the REST API"),
        }
    }

    /// Writes several values. A schema and a permission have only one value, which means that they exist.
    pub(super) async fn write_setting(&self, dice: &Dice, topic: TopicId, setting: Setting) {
        let count = if matches!(setting, Setting::Schema | Setting::Grant) { 1 } else { 3 };
        for value in VALUE_MIN..VALUE_MIN + count {
            let request = self.history.request(Change::Write { register: register(topic, setting), value });
            if let Setting::Kafka(name) = setting {
                if kafka::admin::alter_settings(self, topic, &[(name, value.to_string())]).await.is_ok() {
                    self.history.answer(request, Outcome::Applied);
                }
            } else {
                let body = match setting {
                    Setting::Schema => json!({ "type": "JSON", "schema": SCHEMA, "properties": {} }),
                    Setting::Grant => json!(["consume"]),
                    _ => json!(value),
                };
                let response = self.admin("POST", &self.setting_path(topic, setting), &body).await;
                self.record_response(request, &response, Outcome::Refused);
            }
            sleep(dice.millis(0..=5)).await;
        }
    }

    async fn get(&self, path: &str) -> Response {
        self.admin_until("GET", path, NO_BODY, StatusCode::NOT_FOUND).await
    }

    pub(crate) async fn read_setting(&self, topic: TopicId, setting: Setting) {
        let began = now();
        let value = match setting {
            Setting::Kafka(name) => loop {
                match kafka::admin::read_setting(self, topic, name).await {
                    Ok(value) => break value,
                    Err(retry) => retry.back_off(&self.cluster.world.dice).await,
                }
            },
            Setting::Schema => {
                self.get(&self.setting_path(topic, setting)).await.status.is_success().then_some(VALUE_MIN)
            }
            Setting::Grant => {
                let grants =
                    &self.get(&self.namespace_path(topic)).await.body["auth_policies"]["destination_auth"];
                grants.to_string().contains("auditor").then_some(VALUE_MIN)
            }
            Setting::NamespacePolicy(_) | Setting::TopicPolicy(_) => {
                self.get(&self.setting_path(topic, setting)).await.body.as_i64()
            }
        };
        self.history.record(Event::Read { register: register(topic, setting), value, began });
    }
}
