//! Tests the messages that wait in a holding log until they are due.

use magnetar_broker_core::scheduler::Log;
use magnetar_broker_topic::{SeekTarget, StartPosition};
use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::properties::DELAY_SECONDS;
use magnetar_test_harness::TestBroker;
use serde_json::{Value, json};

use crate::client::{Client, half_request, send_request, start};

fn delayed(topic: &str, body: &str, seconds: u32) -> Command {
    send_request(topic, body, &[(DELAY_SECONDS, &seconds.to_string())])
}

fn await_releases(broker: &TestBroker) {
    broker.wait_until(|| broker.backlog("__rocketmq_delayed", "rocketmq") == Some(0));
}

#[test]
fn a_delayed_message_survives_a_kill_and_comes_at_its_time() {
    let (broker, mut client) = start();
    client.call(delayed("t", "delayed", 60));
    broker.kill_and_restart();
    let mut client = Client::connect(&broker);
    broker.pass_seconds(59);
    assert_eq!(client.bodies("t"), [""; 0]);
    broker.pass_seconds(3);
    assert_eq!(client.bodies("t"), ["delayed"]);
}

#[test]
fn the_first_burst_of_delayed_messages_is_accepted() {
    let (broker, mut client) = start();
    let mut senders = Vec::from_iter((0..40).map(|_| Client::connect(&broker)));
    for sender in &mut senders {
        sender.begin(delayed("t", "delayed", 1));
    }
    for sender in &mut senders {
        assert_eq!(sender.response().code, response::SUCCESS);
    }
    await_releases(&broker);
    assert_eq!(client.bodies("t"), ["delayed"; 40]);
}

#[test]
fn a_release_that_is_repeated_after_a_crash_stores_nothing_twice() {
    let (broker, mut client) = start();
    for body in ["one", "two", "three"] {
        client.call(delayed("t", body, 5));
    }
    await_releases(&broker);
    // A crash before the acknowledgements leaves the log in this state, and the queue's owner knows nothing of the releases.
    broker.unload("t-partition-0");
    let log = broker.service().topics.get(&Log::Delayed.topic(&"public/default".parse().unwrap())).unwrap();
    broker
        .run(async move { log.reset_cursor("rocketmq", SeekTarget::Id(StartPosition::Earliest)).await })
        .unwrap();
    client.call(delayed("t", "four", 5));
    await_releases(&broker);
    assert_eq!(client.bodies("t"), ["one", "two", "three", "four"]);
}

#[test]
fn delayed_messages_keep_their_order_while_their_queue_refuses_them() {
    let (broker, mut client) = start();
    let expected = Vec::from_iter((0..20).map(|number| number.to_string()));
    for body in &expected {
        client.call(delayed("t", body, 50));
    }
    broker.set_namespace_policy("encryptionRequired", json!(true));
    broker.pass_seconds(150);
    assert_eq!(client.bodies("t"), [""; 0]);
    broker.set_namespace_policy("encryptionRequired", json!(false));
    await_releases(&broker);
    assert_eq!(client.bodies("t"), expected);
}

#[test]
fn a_message_that_is_too_large_for_its_queue_holds_up_no_other_and_follows_when_it_fits() {
    let (broker, mut client) = start();
    let large = "x".repeat(5_000);
    for body in ["before", large.as_str(), "after"] {
        client.call(delayed("t", body, 10));
    }
    broker.set_topic_policy("t", "maxMessageSize", json!(1_000));
    broker.pass_seconds(11);
    assert_eq!(client.bodies("t"), ["before", "after"]);
    broker.kill_and_restart();

    let mut client = Client::connect(&broker);
    client.call(delayed("t", "later", 1));
    broker.wait_until(|| client.bodies("t") == ["before", "after", "later"]);
    broker.on_topic("DELETE", "t/maxMessageSize");
    await_releases(&broker);
    assert_eq!(client.bodies("t"), ["before", "after", "later", large.as_str()]);
}

#[test]
fn the_namespaces_limits_for_consumers_do_not_hold_up_releases() {
    let (broker, mut client) = start();
    broker.set_namespace_policy("maxUnackedMessagesPerConsumer", json!(2));
    for rate in ["dispatchRate", "subscriptionDispatchRate"] {
        broker.set_namespace_policy(
            rate,
            json!({ "dispatchThrottlingRateInMsg": 1, "ratePeriodInSecond": 3_600 }),
        );
    }
    client.create("ended", 1);
    broker.on_topic("POST", "ended/terminate/partitions");
    for topic in ["ended", "ended", "ended", "t"] {
        client.call(delayed(topic, "delayed", 1));
    }
    broker.wait_until(|| broker.on_topic("GET", "t-partition-0/stats")["msgInCounter"] == 1);
}

#[test]
fn a_topic_with_a_held_message_is_not_deleted_as_inactive() {
    let (broker, mut client) = start();
    broker.set_namespace_policy("inactiveTopicPolicies", json!({ "deleteWhileInactive": false }));
    broker.on_topic("PUT", "awaited");
    client.call(delayed("awaited", "delayed", 3_600));
    let deletion = json!({ "deleteWhileInactive": true, "maxInactiveDurationSeconds": 1 });
    broker.set_namespace_policy("inactiveTopicPolicies", deletion);
    assert_eq!(
        broker.on_topic("GET", "awaited/inactiveTopicPolicies?applied=true")["deleteWhileInactive"],
        false
    );
}

#[test]
fn a_held_message_is_refused_if_its_topic_requires_a_schema_or_encryption() {
    let (broker, mut client) = start();
    broker.admin(
        "POST",
        "schemas/public/default/t/schema",
        json!({ "type": "STRING", "schema": "", "properties": {} }),
    );
    for policy in ["schemaValidationEnforced", "encryptionRequired"] {
        broker.set_namespace_policy(policy, json!(true));
        for send in
            [send_request("t", "plain", &[]), delayed("t", "delayed", 60), half_request("t", "half", 60)]
        {
            client.expect_refusal(send, policy);
        }
        broker.set_namespace_policy(policy, json!(false));
    }
    let half = client.send_half("t", "allowed");
    client.call(half.commit());
    assert_eq!(client.bodies("t"), ["allowed"]);
}

#[test]
fn a_deleted_namespace_leaves_no_held_message_and_no_group() {
    let broker = TestBroker::start();
    let mut client = Client::connect_to(&broker, "public/shop");
    for _ in 0..2 {
        broker.admin("PUT", "namespaces/public/shop", Value::Null);
        client.create("t", 1);
        let settings = client.call_for_json(Command::new(request::GROUP_SETTINGS).with("group", "g"));
        assert_eq!(settings["retryMaxTimes"], 16);
        client.set_group(json!({ "groupName": "g", "retryMaxTimes": 3 }));
        client.call(delayed("t", "soon", 1));
        client.call(delayed("t", "late", 30));
        // The late message of the first round would be due during the second.
        broker.pass_seconds(20);
        assert_eq!(client.bodies("t"), ["soon"]);
        broker.admin("DELETE", "namespaces/public/shop?force=true", Value::Null);
    }
}
