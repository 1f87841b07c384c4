//! Tests the offsets of groups that pull, and what operators do to them.

use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use serde_json::{Value, json};

use crate::client::{
    Client, PULL_COMMITS, PULL_HAS_FILTER, bodies, commit_request, messages_in, pull_request, start,
};

#[test]
fn a_committed_offset_survives_a_kill() {
    let (broker, mut client) = start();
    client.send_all("t", &["0", "1", "2"]);
    client.commit("t", "g", 2);
    broker.wait_until(|| broker.backlog("t-partition-0", "g") == Some(1));
    broker.pass_seconds(1);
    broker.kill_and_restart();
    assert_eq!(Client::connect(&broker).offset("t", "g"), 2);
}

#[test]
fn a_paused_group_neither_pulls_nor_pops_until_it_is_resumed() {
    let (broker, mut client) = start();
    client.set_group(json!({ "groupName": "pulling" }));
    client.commit("t", "pulling", 0);
    assert_eq!(client.pop("popping"), []);
    for group in ["pulling", "popping"] {
        broker.on_topic("POST", &format!("t/reader/{group}/pause"));
    }
    client.send_all("t", &["a"]);
    client.send_all("%RETRY%pulling", &["retry"]);
    for _ in 0..2 {
        for topic in ["%RETRY%pulling", "t"] {
            let pulled = client.expect(pull_request(topic, "pulling", 0), &[response::NOTHING_NEW]);
            assert_eq!([pulled.field("nextBeginOffset"), pulled.field("maxOffset")], [Some("0"), Some("1")]);
        }
        assert_eq!(client.pop("popping"), []);
        assert_eq!(bodies(&client.pull_from("t", "other", 0)), ["a"]);
    }
    for group in ["pulling", "popping"] {
        broker.on_topic("DELETE", &format!("t/reader/{group}/pause"));
    }
    assert_eq!(bodies(&client.pull_from("t", "pulling", 0)), ["a"]);
    assert_eq!(bodies(&client.pull_from("%RETRY%pulling", "pulling", 0)), ["retry"]);
    assert_eq!(client.pop("popping"), [("a".into(), 0)]);
}

#[test]
fn a_group_keeps_its_offset_in_its_retries_without_subscription_auto_creation() {
    let (broker, mut client) = start();
    broker
        .set_namespace_policy("autoSubscriptionCreation", json!({ "allowAutoSubscriptionCreation": false }));
    client.send_all("%RETRY%g", &["retry"]);
    client.expect_refusal(commit_request("%RETRY%g", "other", 1), "auto-creation");
    client.commit("%RETRY%g", "g", 1);
    broker.admin("PUT", "namespaces/public/default/unload", Value::Null);
    assert_eq!(client.offset("%RETRY%g", "g"), 1);
}

#[test]
fn a_consumer_follows_a_reset_that_an_earlier_owner_has_made() {
    let (broker, mut client) = start();
    client.send_all("t", &["0", "1", "2"]);
    for group in ["g", "h"] {
        client.commit("t", group, 3);
    }
    client.call(
        Command::new(request::RESET_OFFSETS).with("topic", "t").with("group", "g").with("timestamp", 0),
    );
    broker.on_topic("POST", "t/reader/h/reset?offset=0");
    broker.kill_and_restart();

    let mut client = Client::connect(&broker);
    client.commit("t", "g", 3);
    for group in ["g", "h"] {
        let pull = pull_request("t", group, 3).with("commitOffset", 3);
        let pull = pull.with("sysFlag", PULL_COMMITS | PULL_HAS_FILTER);
        let moved = client.expect(pull, &[response::NOTHING_NEW, response::OFFSET_MOVED]);
        assert_eq!(moved.field("nextBeginOffset"), Some("0"));
        assert_eq!(bodies(&client.pull_from("t", group, 0)), ["0", "1", "2"]);
    }
    // Neither a reset that was followed nor the consumer's own step back holds up later commits.
    for offset in [2, 1, 3] {
        broker.unload("t-partition-0");
        client.commit("t", "g", offset);
        assert_eq!(client.offset("t", "g"), offset as i64);
    }
}

#[test]
fn a_group_that_has_changed_from_pops_to_pulls_follows_a_reset() {
    let (broker, mut client) = start();
    client.send_all("t", &["x"]);
    assert_eq!(client.pop("g"), [("x".into(), 0)]);
    client.acknowledge("g", 0);
    let offset = client.offset("t", "g");
    client.pull_from("t", "g", offset);
    broker.on_topic("POST", "t/reader/g/reset?offset=0");
    assert_eq!(client.offset("t", "g"), 0);
    client.commit("t", "g", 1);
    assert_eq!(client.offset("t", "g"), 0);
}

#[test]
fn a_stale_commit_does_not_bring_back_a_cleared_backlog() {
    let (broker, mut client) = start();
    client.send_all("t", &["0", "1", "2"]);
    client.commit("t", "g", 1);
    broker.on_topic("POST", "t/subscription/g/skip_all");
    broker.unload("t-partition-0");
    client.commit("t", "g", 1);
    assert_eq!(client.offset("t", "g"), 3);
}

#[test]
fn the_commit_of_an_old_offset_does_not_bring_expired_messages_back() {
    let (broker, mut client) = start();
    broker.set_namespace_policy(
        "retention",
        json!({ "retentionTimeInMinutes": 60, "retentionSizeInMB": 1_024 }),
    );
    client.commit("t", "g", 0);
    client.send_all("t", &["read", "expired"]);
    broker.set_namespace_policy("messageTTL", json!(2));
    broker.wait_until(|| client.offset("t", "g") == 2);
    // The next owner does not know that the TTL has moved the group.
    broker.unload("t-partition-0");
    client.commit("t", "g", 1);
    let codes = [response::SUCCESS, response::NOTHING_NEW, response::PULL_AGAIN, response::OFFSET_MOVED];
    assert_eq!(messages_in(&client.expect(pull_request("t", "g", 1), &codes)), []);
}

#[test]
fn a_pull_from_a_negative_offset_is_moved_to_the_start() {
    let (_broker, mut client) = start();
    client.send_all("t", &["unread"]);
    let moved = client.expect(pull_request("t", "g", -1), &[response::OFFSET_MOVED]);
    assert_eq!(moved.field("nextBeginOffset"), Some("0"));
}
