//! Tests which messages a queue accepts, and when they become ready.

use std::time::Duration;

use magnetar_proto_amqp::{Method, queue};
use serde_json::json;

use crate::client::{Channel, Confirm, Publication, assert_closed, numbers, start};

fn declare_delaying_exchange(channel: &Channel) {
    channel.declare_exchange("later", "x-delayed-message", json!({ "x-delayed-type": "fanout" }));
}

fn delayed(delay_ms: u32) -> Publication<'static> {
    let headers = json!({ "x-delay": delay_ms });
    Publication { exchange: "later", body: "delayed", headers, ..Default::default() }
}

#[test]
fn headers_count_towards_the_size_of_a_message() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    let largest = "x".repeat(16 << 20);
    let with_header = |bytes| {
        let headers = json!({ "trace": "y".repeat(bytes) });
        Publication { key: "work", body: &largest, headers, ..Default::default() }
    };
    channel.publish(&with_header(1_000));
    assert_closed(channel.try_publish(&with_header(5_000)), 406, "with its stored headers");
    assert_eq!(Channel::open(&broker).count("work"), 1);
}

#[test]
fn a_delayed_message_comes_after_later_ones_and_not_before_its_time() {
    for durable in [true, false] {
        let (broker, channel) = start();
        declare_delaying_exchange(&channel);
        channel.declare_with_durability("work", durable, json!({}));
        channel.bind("work", "later", "");
        channel.publish(&delayed(60_000));
        channel.publish(&Publication { exchange: "later", body: "now", ..Default::default() });
        broker.pass(Duration::from_millis(59_900));
        assert_eq!(channel.drain("work"), ["now"]);
        broker.pass_seconds(2);
        assert_eq!(channel.drain("work"), ["delayed"]);
    }
}

#[test]
fn a_purge_and_a_deletion_count_the_delayed_messages() {
    let (_broker, channel) = start();
    declare_delaying_exchange(&channel);
    channel.declare("work", json!({}));
    channel.bind("work", "later", "");
    channel.publish(&delayed(3_600_000));
    assert_eq!(channel.drain("work"), [""; 0]);
    assert_closed(channel.sibling().delete_if_empty("work"), 406, "not empty");
    let purge = queue::Purge { queue: "work".into(), nowait: false };
    let purged = Method::Queue(queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count: 1 }));
    assert_eq!(channel.call(Method::Queue(queue::AMQPMethod::Purge(purge))), Ok(purged));
}

#[test]
fn a_full_backlog_refuses_publishers_and_still_serves_consumers() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    broker
        .set_namespace_policy("backlogQuota", json!({ "limitSize": 10_240, "policy": "producer_exception" }));
    let body = "x".repeat(4_000);
    let message = Publication { key: "work", body: &body, ..Default::default() };
    let mut stored = 0;
    broker.wait_until(|| {
        let confirm = channel.try_publish(&message).unwrap();
        stored += usize::from(confirm == Confirm::Ack);
        confirm == Confirm::Nack
    });
    assert!(stored >= 2, "only {stored} messages fit into the quota");
    assert_eq!(channel.drain("work").len(), stored);
    broker.wait_until(|| channel.try_publish(&message) == Ok(Confirm::Ack));
}

#[test]
fn the_markers_of_transactions_do_not_count_as_messages() {
    let (_broker, channel) = start();
    channel.declare("work", json!({}));
    let transactional = channel.transactional_sibling();
    for _ in 0..20 {
        transactional.send_all("work", &numbers(0..2));
        transactional.commit();
    }
    assert_eq!(channel.count("work"), 40);
}
