//! Tests what consumers get, and what a queue remembers about its deliveries.

use magnetar_proto_amqp::{Method, basic};
use serde_json::json;

use crate::client::{Channel, assert_closed, numbers, start};

/// Gets a message, and returns its body and whether it is marked as redelivered.
fn get(channel: &Channel) -> Option<(String, bool)> {
    channel.get("work").map(|message| (message.body, message.is_redelivered))
}

#[test]
fn a_held_message_stays_with_its_client_across_a_move_and_its_acknowledgement_counts() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    channel.publish_all("work", &["acknowledged", "requeued", "waiting"]);
    let acknowledged = channel.get("work").unwrap();
    let requeued = channel.get("work").unwrap();
    broker.unload("work");
    assert_eq!([get(&channel), get(&channel)], [Some(("waiting".into(), false)), None]);
    channel.acknowledge(acknowledged.tag);
    let requeue_all = basic::Nack { delivery_tag: requeued.tag, multiple: true, requeue: true };
    channel.send(Method::Basic(basic::AMQPMethod::Nack(requeue_all)));
    assert_eq!([get(&channel), get(&channel)], [Some(("requeued".into(), true)), None]);
}

#[test]
fn only_delivered_messages_are_marked_after_an_unload_and_their_count_goes_on() {
    let (broker, channel) = start();
    channel.declare("work", json!({ "x-queue-type": "quorum" }));
    channel.publish_all("work", &["failed", "fresh"]);
    channel.requeue(channel.get("work").unwrap().tag);
    broker.settle();
    broker.unload("work");
    let failed = channel.get("work").unwrap();
    let fresh = channel.get("work").unwrap();
    assert_eq!((failed.is_redelivered, failed.headers), (true, json!({ "x-delivery-count": 1 })));
    assert_eq!((fresh.is_redelivered, fresh.headers), (false, json!({})));
}

#[test]
fn a_reset_of_the_cursor_replays_the_messages_that_an_open_channel_has_acknowledged() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    channel.publish_all("work", &numbers(0..3));
    assert_eq!(channel.drain("work"), numbers(0..3));
    let an_hour_ago = broker.unix_ms() - 3_600_000;
    broker.on_topic("POST", &format!("work/subscription/amqp/resetcursor/{an_hour_ago}"));
    assert_eq!(channel.drain("work"), numbers(0..3));
}

#[test]
fn messages_that_an_operator_removes_leave_the_queue() {
    for (removal, first_left) in [("skip_all", 20), ("skip/10", 10)] {
        let (broker, channel) = start();
        for queue in ["polled", "consumed"] {
            channel.declare(queue, json!({}));
            channel.publish_all(queue, &numbers(0..20));
            assert_eq!(channel.count(queue), 20);
            broker.on_topic("POST", &format!("{queue}/subscription/amqp/{removal}"));
            channel.publish_all(queue, &["20"]);
        }
        let left = numbers(first_left..21);
        assert_eq!(channel.drain("polled"), left, "{removal}");
        channel.consume("consumed");
        assert_eq!(channel.receive_bodies(left.len()), left, "{removal}");
    }
}

#[test]
fn a_consumer_with_room_in_its_prefetch_gets_every_large_message() {
    for arguments in [json!({ "x-message-ttl": 0 }), json!({ "x-max-length": 1 })] {
        let (broker, channel) = start();
        channel.declare("work", arguments);
        channel.set_prefetch(100);
        channel.consume("work");
        let publisher = Channel::open(&broker).transactional_sibling();
        for count in [1, 15] {
            let bodies = vec!["x".repeat(100_000); count];
            publisher.send_all("work", &bodies);
            publisher.commit();
            assert!(channel.receive_bodies(count) == bodies);
        }
    }
}

#[test]
fn a_consumer_that_is_busy_during_a_burst_gets_what_fits_into_its_prefetch() {
    for arguments in
        [json!({ "x-message-ttl": 0 }), json!({ "x-message-ttl": 500 }), json!({ "x-max-length": 5 })]
    {
        let (broker, channel) = start();
        channel.declare("work", arguments);
        let busy = Channel::open(&broker);
        busy.set_prefetch(250);
        busy.consume("work");
        let bodies = vec!["x".repeat(100_000); 150];
        channel.publish_all("work", &bodies);
        broker.pass_seconds(2);
        assert!(busy.receive_bodies(150) == bodies);
    }
}

#[test]
fn a_consumer_that_holds_a_message_beyond_its_timeout_loses_its_channel() {
    let (broker, channel) = start();
    channel.declare("work", json!({ "x-consumer-timeout": 100_000 }));
    channel.publish_all("work", &["slow"]);
    channel.consume("work");
    channel.receive(1);
    broker.pass_seconds(99);
    assert_eq!(channel.count("work"), 0);
    assert_closed(channel.reply(), 406, "timed out");
    assert_eq!(Channel::open(&broker).drain("work"), ["slow"]);
}

#[test]
fn a_policy_changes_the_timeout_of_a_running_consumer() {
    let (broker, channel) = start();
    channel.declare_with_durability("work", false, json!({}));
    channel.consume("work");
    let policy = json!({ "pattern": ".", "definition": { "consumer-timeout": 1 } });
    assert_eq!(broker.http("PUT", "/api/policies/%2F/p", policy).status, 201);
    // A connection without heartbeats reads the settings of its queues every 30 s.
    broker.pass_seconds(31);
    channel.publish_all("work", &["held"]);
    assert_closed(channel.reply(), 406, "timed out");
}
