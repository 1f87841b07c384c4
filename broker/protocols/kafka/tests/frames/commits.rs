//! Tests the offsets that groups commit, and the limits that apply to them.

use bytes::Buf;
use magnetar_proto_kafka::{Api, Code};
use serde_json::{Value, json};

use crate::client::{Body, code, plain, start};

const TENANT_LIMITS: &str = "resourcegroups/tenant:public";

#[test]
fn commits_use_up_the_tenants_rate() {
    let (broker, mut client) = start();
    broker.admin("PUT", TENANT_LIMITS, json!({ "publishRateInBytes": 10 }));
    let metadata = "m".repeat(4_000);
    assert_eq!(client.commit("a", "t", 1, &metadata), Ok(()));
    assert_eq!(client.commit("b", "t", 1, &metadata), Err(Code::CoordinatorLoadInProgress));
    broker.admin("DELETE", TENANT_LIMITS, Value::Null);
    assert_eq!(client.commit("b", "t", 1, ""), Ok(()));
}

#[test]
fn the_clusters_limits_do_not_apply_to_the_topic_of_the_groups() {
    let (broker, mut client) = start();
    let limits =
        json!({ "maxTopicsPerNamespace": 10, "maxNamespacesPerTenant": 1, "publishRateInBytes": 10 });
    broker.admin("PUT", "resourcegroups/cluster:standalone", limits);
    for setting in ["maxTopicsPerNamespace", "maxPublishRatePerTopicInBytes", "backlogQuotaDefaultLimitBytes"]
    {
        broker.admin("POST", &format!("brokers/configuration/{setting}/10"), Value::Null);
    }
    let began_ms = broker.unix_ms();
    for _ in 0..3 {
        assert_eq!(client.commit("g", "t", 1, &"m".repeat(4_000)), Ok(()));
    }
    assert_eq!(client.produce("t", &[plain("the cluster's rate is unused")]), [Ok(0)]);
    assert!(broker.unix_ms() - began_ms < 5_000, "a request was throttled");
}

#[test]
fn offsets_that_exist_cannot_grow_past_the_limit() {
    const PARTITIONS: i32 = 200;
    let (_broker, mut client) = start();
    let topics = Vec::from_iter((0..25).map(|number| format!("t{number}")));
    for topic in &topics {
        client.create(topic, PARTITIONS);
        assert_eq!(client.commit("g", topic, PARTITIONS, ""), Ok(()));
    }
    let metadata = "m".repeat(4_000);
    let outcomes =
        Vec::from_iter(topics.iter().map(|topic| client.commit("g", topic, PARTITIONS, &metadata)));
    assert_eq!([outcomes[0], outcomes[24]], [Ok(()), Err(Code::InvalidCommitOffsetSize)]);
    let accepted = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    assert!(accepted * PARTITIONS as usize * metadata.len() < 16 << 20, "{accepted} commits were accepted");
    assert_eq!(client.commit("g", &topics[24], PARTITIONS, ""), Ok(()));
}

#[test]
fn a_group_with_offsets_counts_as_a_subscription_until_it_is_deleted() {
    let (broker, mut client) = start();
    broker.admin("PUT", TENANT_LIMITS, json!({ "maxSubscriptionsPerTopic": 2 }));
    let outcomes = ["a", "b", "c", "a"].map(|group| client.commit(group, "t", 1, ""));
    assert_eq!(outcomes, [Ok(()), Ok(()), Err(Code::PolicyViolation), Ok(())]);
    let refusal =
        broker.http("PUT", "/admin/v2/persistent/public/default/t/subscription/s", Value::Null).refusal();
    assert!(refusal.contains("as many subscriptions"), "{refusal}");
    assert_eq!(client.delete_group("b"), Ok(()));
    assert_eq!(client.commit("c", "t", 1, ""), Ok(()));
}

#[test]
fn a_new_group_with_a_control_character_is_refused() {
    let (_broker, mut client) = start();
    assert_eq!(client.commit("a\nb", "t", 1, ""), Err(Code::InvalidGroupId));
}

#[test]
fn the_empty_group_id_holds_offsets_and_has_no_members() {
    let (_broker, mut client) = start();
    assert_eq!(client.find_coordinator(""), Ok(()));
    assert_eq!(client.commit_for("", "t", 3_600_000), Ok(()));
    assert_eq!(client.committed("", "t"), Ok(1));
    let group = || Body::default().string("");
    for (api, body) in [
        (Api::JoinGroup, group().i32(10_000).string("").string("consumer").i32(1).string("range").i32(0)),
        (Api::Heartbeat, group().i32(1).string("m")),
        (Api::LeaveGroup, group().string("m")),
        (Api::SyncGroup, group().i32(1).string("m").i32(0)),
        (Api::OffsetDelete, group().i32(0)),
    ] {
        assert_eq!(code(client.call(api, 0, body).get_i16()), Err(Code::InvalidGroupId), "{api:?}");
    }
    assert_eq!(client.delete_group(""), Ok(()));
    assert_eq!(client.committed("", "t"), Ok(-1));
}
