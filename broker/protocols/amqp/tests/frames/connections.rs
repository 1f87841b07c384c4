//! Tests the start and the end of connections and channels.

use magnetar_proto_amqp::frame::PROTOCOL_HEADER;
use magnetar_proto_amqp::{Method, channel};
use magnetar_test_harness::{Port, TestBroker};
use serde_json::{Value, json};

use crate::client::{Channel, assert_closed, numbers, start};

#[test]
fn another_protocol_version_is_answered_with_ours() {
    let mut wire = TestBroker::start().connect(Port::Amqp);
    wire.send(b"AMQP\0\x01\0\0");
    assert_eq!(wire.receive_to_end()[..], PROTOCOL_HEADER);
}

#[test]
fn a_deleted_virtual_host_closes_its_connections() {
    let broker = TestBroker::start();
    broker.admin("PUT", "namespaces/public/gone", Value::Null);
    let channel = Channel::open_in(&broker, "gone");
    broker.admin("DELETE", "namespaces/public/gone", Value::Null);
    assert_closed(channel.reply(), 320, "deleted");
}

#[test]
fn closing_a_channel_without_confirms_reports_a_refused_message() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    broker.set_topic_policy("work", "maxMessageSize", json!(100));
    let unconfirmed = channel.sibling();
    unconfirmed.send_all("work", &["x".repeat(1_000)]);
    unconfirmed.begin_close();
    assert_closed(unconfirmed.reply(), 406, "");
}

#[test]
fn a_channel_whose_close_waits_for_its_messages_holds_up_no_other() {
    let (broker, channel) = start();
    channel.declare("throttled", json!({}));
    channel.declare("other", json!({}));
    let rate =
        |messages| json!({ "publishThrottlingRateInMsg": messages, "publishThrottlingRateInByte": -1 });
    broker.set_topic_policy("throttled", "publishRate", rate(1));
    let unconfirmed = channel.sibling();
    unconfirmed.send_all("throttled", &numbers(0..1_000));
    unconfirmed.begin_close();
    channel.publish_all("other", &["a"]);
    assert!(!unconfirmed.has_reply());

    broker.set_topic_policy("throttled", "publishRate", rate(-1));
    assert_eq!(unconfirmed.reply(), Ok(Method::Channel(channel::AMQPMethod::CloseOk(Default::default()))));
    assert_eq!(channel.count("throttled"), 1_000);
}

#[test]
fn a_channel_beyond_the_agreed_channel_max_closes_the_connection() {
    let broker = TestBroker::start();
    let first = Channel::open_with_limit(&broker, "/", 2);
    // RabbitMQ limits the count of the channels, and not their numbers.
    first.try_sibling(9).unwrap();
    assert_closed(first.try_sibling(2).map(drop), 530, "has reached the negotiated channel_max (2)");
}
