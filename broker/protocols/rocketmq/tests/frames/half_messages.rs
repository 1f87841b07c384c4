//! Tests the transactional messages, which wait in a holding log until their producer decides them.

use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::properties::DELAY_SECONDS;
use serde_json::json;

use crate::client::{Client, bodies, half_request, send_request, start};

const HALF_LOG: &str = "__rocketmq_half";

#[test]
fn only_the_first_decision_about_a_half_message_counts() {
    let (broker, mut client) = start();
    client.send_half_request(half_request("t", "half", 10));
    let (half, _) = client.await_check_back();
    for decision in [half.commit(), half.commit(), half.rollback()] {
        client.call(decision);
    }
    assert_eq!(client.bodies("t"), ["half"]);
    let errors = broker.service().meters.errors();
    assert!(format!("{errors:?}").contains("ContradictingOutcome"), "{errors:?}");
}

#[test]
fn racing_decisions_release_a_half_message_once() {
    let (broker, mut client) = start();
    let numbers = Vec::from_iter((0..50).map(|number| number.to_string()));
    let halves = Vec::from_iter(numbers.iter().map(|body| client.send_half("t", body)));
    client.send_all("t", &["not held up"]);
    let mut racers = Vec::from_iter((0..4).map(|_| Client::connect(&broker)));
    for half in &halves {
        for racer in &mut racers {
            racer.begin(half.commit());
        }
        for racer in &mut racers {
            assert_eq!(racer.response().code, response::SUCCESS);
        }
    }
    assert_eq!(client.bodies("t"), [vec!["not held up".to_owned()], numbers].concat());
}

#[test]
fn half_messages_are_decided_after_a_kill() {
    let (broker, mut client) = start();
    let committed = client.send_half("t", "committed");
    let rolled_back = client.send_half("t", "rolled back");
    client.send_half_request(half_request("t", "asked about", 1));
    broker.kill_and_restart();

    let mut client = Client::connect(&broker);
    for decision in [rolled_back.rollback(), committed.commit(), committed.commit(), committed.rollback()] {
        client.call(decision);
    }
    client.expect_refusal(rolled_back.commit(), "rolled back");
    let (asked_about, body) = client.await_check_back();
    assert_eq!(body, "asked about");
    client.call(asked_about.commit());
    assert_eq!(client.bodies("t"), ["committed", "asked about"]);
}

#[test]
fn a_commit_fails_after_a_check_back_has_rolled_its_message_back() {
    let (_broker, mut client) = start();
    let half = client.send_half_request(half_request("t", "slow", 0));
    let (asked_about, _) = client.await_check_back();
    client.call(asked_about.rollback());
    client.expect_refusal(half.commit(), "rolled back");
}

#[test]
fn a_commit_fails_after_a_rollback_even_if_the_log_has_moved() {
    let (broker, mut client) = start();
    let half = client.send_half("t", "half");
    for _ in 0..2 {
        client.call(half.rollback());
        client.expect_refusal(half.commit(), "rolled back");
        broker.unload(HALF_LOG);
    }
    assert_eq!(client.bodies("t"), [""; 0]);
}

#[test]
fn the_commit_of_a_truncated_half_message_fails() {
    let (broker, mut client) = start();
    let dropped = client.send_half("t", "dropped");
    broker.on_topic("DELETE", &format!("{HALF_LOG}/truncate"));
    for later in [client.send_half("t", "later"), client.send_half("t", "later")] {
        for decision in [later.commit(), later.commit(), dropped.rollback()] {
            client.call(decision);
        }
        client.expect_refusal(dropped.commit(), "truncated");
        broker.unload(HALF_LOG);
    }
    assert_eq!(client.bodies("t"), ["later"; 2]);
}

#[test]
fn a_held_message_does_not_reach_a_new_topic_of_the_same_name() {
    let (broker, mut client) = start();
    let half = client.send_half("t", "for the old topic");
    broker.on_topic("DELETE", "t/partitions?force=true");
    broker.wait_until(|| {
        client.begin(Command::new(request::ROUTE).with("topic", "t"));
        client.response().code == response::NO_TOPIC
    });
    client.create("t", 1);
    client.call(half.commit());
    client.send_all("t", &["new"]);
    assert_eq!(client.bodies("t"), ["new"]);
}

#[test]
fn a_commit_lasts_although_its_queue_is_full() {
    let (broker, mut client) = start();
    broker.subscribe("t", "s");
    client.send_all("t", &[&"x".repeat(2_000)]);
    let half = client.send_half("t", "half");
    broker.set_topic_policy(
        "t",
        "backlogQuota",
        json!({ "limitSize": 1_000, "policy": "producer_exception" }),
    );
    broker.unload("t-partition-0");
    client.expect_refusal(send_request("t", "plain", &[]), "quota");
    client.call(half.commit());
    broker.kill_and_restart();

    let mut client = Client::connect(&broker);
    broker.on_topic("POST", "t/subscription/s/skip_all");
    broker.wait_until(|| bodies(&client.pull_from("t", "g", 1)) == ["half"]);
}

#[test]
fn a_held_message_is_neither_evicted_nor_accepted_beyond_its_topics_size_limit() {
    let (broker, mut client) = start();
    let quota = json!({ "limitSize": 10_000, "policy": "consumer_backlog_eviction" });
    broker.set_namespace_policy("backlogQuota", quota);
    let halves = Vec::from_iter((0..30).map(|_| client.send_half("t", &"x".repeat(1_000))));
    broker.unload(HALF_LOG);
    for half in halves {
        client.call(half.commit());
    }
    assert_eq!(client.bodies("t").len(), 30);
    broker.set_topic_policy("t", "maxMessageSize", json!(1_000));
    let large = send_request("t", &"x".repeat(5_000), &[(DELAY_SECONDS, "60")]);
    client.expect(large, &[response::ILLEGAL_MESSAGE]);
}
