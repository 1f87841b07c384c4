//! Tests the leases, the retries and the dead letters of groups that pop.

use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::properties::TAG;
use serde_json::json;

use crate::client::{Client, INVISIBLE_SECONDS, bodies, on_queue, pop_request, send_request, start};

#[test]
fn the_first_pop_gives_a_group_an_offset_in_every_queue() {
    let (broker, mut client) = start();
    client.create("wide", 4);
    for queue in 0..4 {
        client.call(send_request("wide", "x", &[]).with("queueId", queue));
    }
    client.call(pop_request("wide", "g").with("queueId", -1).with("maxMsgNums", 1).with("initMode", 1));
    for queue in 0..4 {
        assert_eq!(broker.on_topic("GET", &format!("wide-partition-{queue}/subscriptions")), json!(["g"]));
    }
}

#[test]
fn a_popped_message_keeps_its_invisible_time_and_its_attempts_across_a_move() {
    let (broker, mut client) = start();
    for (body, tag) in [("done", "a"), ("failing", "a"), ("unwanted", "b")] {
        client.call(send_request("t", body, &[(TAG, tag)]));
    }
    assert_eq!(bodies(&client.pop_with(pop_request("t", "g").with("exp", "a"))), ["done", "failing"]);
    broker.unload("t-partition-0");
    assert_eq!(client.pop("g"), []);
    client.acknowledge("g", 0);
    for retries in 1..3 {
        broker.pass_seconds(INVISIBLE_SECONDS + 1);
        assert_eq!(client.pop("g"), [("failing".into(), retries)]);
        broker.unload("t-partition-0");
    }
}

#[test]
fn leases_and_acknowledgements_survive_a_kill() {
    let (broker, mut client) = start();
    client.send_all("t", &["0", "1", "2"]);
    assert_eq!(client.pop("g").len(), 3);
    client.acknowledge("g", 1);
    broker.pass_seconds(1);
    broker.kill_and_restart();

    let mut client = Client::connect(&broker);
    assert_eq!(client.pop("g"), []);
    for offset in [0, 2] {
        assert_eq!(client.hide("g", offset, 0), response::SUCCESS);
        assert_eq!(client.pop("g"), [(offset.to_string(), 1)]);
    }
}

#[test]
fn a_dead_letter_policy_limits_pops_and_retries_and_their_dead_letters_can_be_replayed() {
    let (broker, mut client) = start();
    broker.set_namespace_policy("deadLetterPolicy", json!({ "maxRedeliverCount": 0 }));
    client.send_all("t", &["popped"]);
    assert_eq!(client.pop("g"), [("popped".into(), 0)]);
    client.hide("g", 0, 0);
    broker.pass_seconds(5);
    client.send_all("t", &["pulled"]);
    let back =
        on_queue(request::SEND_BACK, "t").with("group", "g").with("originTopic", "t").with("offset", 1);
    client.call(back.with("delayLevel", 0).with("maxReconsumeTimes", 16));
    let letters = client.pull_from("%DLQ%g", "g", 0);
    assert_eq!(bodies(&letters), ["popped", "pulled"]);
    assert!(letters.iter().all(|letter| letter.retries == 1));

    broker.subscribe("%25DLQ%25g", "operator");
    broker.on_topic("POST", "%25DLQ%25g/subscription/operator/replayDeadLetters");
    let all = client.pull_from("t", "g", 0);
    assert_eq!(bodies(&all), ["popped", "pulled", "popped", "pulled"]);
    assert!(all.iter().all(|message| message.retries == 0 && message.properties.get("MSG_REGION").is_some()));
}

#[test]
fn a_reset_replays_what_a_popping_group_holds_or_has_acknowledged_and_voids_its_receipts() {
    let (_broker, mut client) = start();
    client.send_all("t", &["held", "done"]);
    let all = [("held".to_owned(), 0), ("done".to_owned(), 0)];
    assert_eq!(client.pop("g"), all);
    client.acknowledge("g", 1);
    let reset = Command::new(request::RESET_OFFSETS).with("topic", "t").with("timestamp", 0);
    client.expect_refusal(reset.clone().with("group", "mistyped"), "mistyped");
    client.call(reset.with("group", "g"));
    client.hide("g", 0, 1_000_000);
    client.begin(on_queue(request::ACKNOWLEDGE, "t").with("consumerGroup", "g").with("offset", 0));
    client.response();
    assert_eq!(client.pop("g"), all);
}
