//! Tests the defaults that tools read: applied policies and the runtime configuration.

use serde_json::{Value, json};

use super::Admin;

const NAMESPACE: &str = "/admin/v2/namespaces/public/default";
const TOPIC: &str = "/admin/v2/persistent/public/default/t";

async fn applied(admin: &Admin, policy: &str) -> Value {
    let answer = admin.get(&format!("{TOPIC}/{policy}?applied=true")).await;
    if answer.status == 204 { Value::Null } else { answer.json() }
}

async fn set_setting(admin: &Admin, name: &str, value: &str) {
    let path = format!("/admin/v2/brokers/configuration/{name}/{value}");
    assert_eq!(admin.call("POST", &path, "").await.status, 204);
}

/// Apache Pulsar 5.0.1 has a default for the same policies, in the same form.
#[tokio::test]
async fn an_unset_policy_is_applied_with_the_brokers_default() {
    let admin = Admin::start().await;
    let rate = json!({
        "dispatchThrottlingRateInMsg": 0, "dispatchThrottlingRateInByte": 0, "relativeToPublishRate": false, "ratePeriodInSecond": 1,
    });
    let quota = json!({"limit": -1, "limitSize": -1, "limitTime": -1, "policy": "producer_request_hold"});
    let expected = json!({
        "autoSubscriptionCreation": {"allowAutoSubscriptionCreation": true},
        "backlogQuotaMap": {"destination_storage": quota, "message_age": quota},
        "compactionThreshold": 0,
        "deduplicationEnabled": false,
        "deduplicationSnapshotInterval": null,
        "delayedDelivery": {"active": true, "tickTime": 0, "maxDeliveryDelayInMillis": 0},
        "dispatchRate": rate,
        "entryFilters": {"entryFilterNames": ""},
        "inactiveTopicPolicies": {
            "inactiveTopicDeleteMode": "delete_when_no_subscriptions", "maxInactiveDurationSeconds": 60, "deleteWhileInactive": false,
        },
        "maxConsumers": 0,
        "maxConsumersPerSubscription": null,
        "maxMessageSize": null,
        "maxProducers": 0,
        "maxSubscriptionsPerTopic": null,
        "maxUnackedMessagesOnConsumer": 50_000,
        "maxUnackedMessagesOnSubscription": 200_000,
        "messageTTL": 0,
        "offloadPolicies": null,
        "persistence": {
            "bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2, "managedLedgerMaxMarkDeleteRate": 10.0,
        },
        "publishRate": null,
        "replication": ["standalone"],
        "replicatorDispatchRate": rate,
        "retention": {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0},
        "s/dispatchRate": rate,
        "schemaCompatibilityStrategy": "FULL",
        "schemaValidationEnforced": false,
        "subscribeRate": {"subscribeThrottlingRatePerConsumer": 0, "ratePeriodInSecond": 30},
        "subscriptionDispatchRate": rate,
        "subscriptionExpirationTime": 0,
    });
    for (policy, expected) in expected.as_object().expect("an object") {
        assert_eq!(applied(&admin, policy).await, *expected, "{policy}");
    }
    assert_eq!(admin.get(&format!("{TOPIC}/retention")).await.status, 204);
}

#[tokio::test]
async fn a_dynamic_setting_is_applied_unless_the_namespace_or_the_topic_has_a_value() {
    let admin = Admin::start().await;
    set_setting(&admin, "defaultRetentionTimeInMinutes", "5").await;
    set_setting(&admin, "maxConsumersPerSubscription", "7").await;
    set_setting(&admin, "backlogQuotaDefaultLimitSecond", "9").await;
    set_setting(&admin, "isSchemaValidationEnforced", "true").await;
    assert_eq!(
        applied(&admin, "retention").await,
        json!({"retentionTimeInMinutes": 5, "retentionSizeInMB": -1})
    );
    assert_eq!(applied(&admin, "maxConsumersPerSubscription").await, 7);
    assert_eq!(admin.get(&format!("{NAMESPACE}/schemaValidationEnforced?applied=true")).await.json(), true);

    let quota = json!({"limitSize": 10, "policy": "producer_exception"});
    assert_eq!(admin.status("POST", &format!("{NAMESPACE}/backlogQuota"), quota.clone()).await, 204);
    let quotas = applied(&admin, "backlogQuotaMap").await;
    assert_eq!((&quotas["destination_storage"], &quotas["message_age"]["limitTime"]), (&quota, &json!(9)));

    assert_eq!(admin.status("POST", &format!("{TOPIC}/maxConsumersPerSubscription"), json!(2)).await, 204);
    assert_eq!(applied(&admin, "maxConsumersPerSubscription").await, 2);
    set_setting(&admin, "brokerDeleteInactiveTopicsEnabled", "true").await;
    assert_eq!(applied(&admin, "inactiveTopicPolicies").await["deleteWhileInactive"], true);
}

#[tokio::test]
async fn the_runtime_configuration_has_every_setting_with_the_value_in_force() {
    let admin = Admin::start().await;
    set_setting(&admin, "allowAutoTopicCreation", "false").await;
    let runtime = admin.get("/admin/v2/brokers/configuration/runtime").await.json();
    for name in admin.get("/admin/v2/brokers/configuration").await.json().as_array().expect("names") {
        assert!(runtime[name.as_str().expect("a name")].is_string(), "{name}");
    }
    let values = [
        "topicLevelPoliciesEnabled",
        "defaultNumPartitions",
        "allowAutoTopicCreation",
        "authenticationEnabled",
    ];
    assert_eq!(values.map(|name| runtime[name].as_str()), ["true", "1", "false", "false"].map(Some));
}

#[tokio::test]
async fn there_is_no_fourth_version_of_the_api_as_in_pulsar() {
    assert_eq!(Admin::start().await.get("/admin/v4/topics/public/default").await.status, 404);
}
