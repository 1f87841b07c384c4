//! Tests where the messages go that leave a queue without an acknowledgement.

use magnetar_proto_amqp::{Method, basic, queue};
use serde_json::{Value, json};

use crate::client::{Channel, Confirm, Publication, assert_closed, dying_into, numbers, start, table_of};

/// Returns the arguments of a queue that keeps each dead letter until its target has stored it, and further ones.
fn at_least_once(mut arguments: Value) -> Value {
    arguments["x-queue-type"] = json!("quorum");
    arguments["x-overflow"] = json!("reject-publish");
    arguments["x-dead-letter-strategy"] = json!("at-least-once");
    arguments
}

#[test]
fn dropped_rejected_and_expired_messages_become_dead_letters_in_that_order() {
    let (broker, channel) = start();
    channel.declare("dead", json!({}));
    channel.declare("work", dying_into("dead", json!({ "x-max-length": 2, "x-message-ttl": 500_000 })));
    channel.publish_all("work", &["dropped", "rejected", "expired"]);
    channel.reject_next("work");
    broker.pass_seconds(499);
    assert_eq!(channel.drain("dead"), ["dropped", "rejected"]);
    broker.pass_seconds(2);
    assert_eq!(channel.drain("dead"), ["expired"]);
}

#[test]
fn a_queue_that_expires_together_with_its_messages_stores_their_dead_letters_first() {
    let (broker, channel) = start();
    channel.declare("dead", json!({}));
    channel.declare("work", dying_into("dead", json!({ "x-expires": 100_000, "x-message-ttl": 100_000 })));
    channel.publish_all("work", &["one", "two"]);
    broker.pass_seconds(100);
    channel.consume("dead");
    assert_eq!(channel.receive_bodies(2), ["one", "two"]);
}

#[test]
fn the_dead_letter_policy_takes_rejected_and_endlessly_requeued_messages() {
    for durable in [true, false] {
        let (broker, channel) = start();
        broker.set_namespace_policy("deadLetterPolicy", json!({ "maxRedeliverCount": 1 }));
        channel.declare_with_durability("work", durable, json!({}));
        channel.publish_all("work", &["rejected", "requeued"]);
        channel.reject_next("work");
        for _ in 0..2 {
            channel.requeue(channel.get("work").unwrap().tag);
        }
        assert_eq!(channel.drain("work"), [""; 0]);
        broker.wait_until(|| broker.backlog("work-amqp-DLQ", "dead-letters") == Some(2));
    }
}

#[test]
fn a_dead_letter_is_replayed_to_its_queue() {
    let (broker, channel) = start();
    channel.declare("dead", json!({}));
    channel.declare("work", dying_into("dead", json!({})));
    channel.publish_all("work", &["again"]);
    channel.reject_next("work");
    broker.wait_until(|| channel.count("dead") == 1);
    broker.on_topic("POST", "dead/subscription/amqp/replayDeadLetters");
    assert_eq!(channel.drain("work"), ["again"]);
    assert_eq!(channel.count("dead"), 0);
}

#[test]
fn a_forged_dead_letter_is_not_replayed_into_another_tenant() {
    let (broker, channel) = start();
    broker.admin("PUT", "tenants/shop", json!({ "allowedClusters": ["standalone"] }));
    broker.admin("PUT", "namespaces/shop/eu", Value::Null);
    broker.admin("PUT", "persistent/shop/eu/t", Value::Null);
    channel.declare("dead", json!({}));
    let headers = json!({ "REAL_TOPIC": "persistent://shop/eu/t", "REAL_SUBSCRIPTION": "amqp" });
    channel.publish(&Publication { key: "dead", body: "forged", headers, ..Default::default() });
    let replayed = broker.on_topic("POST", "dead/subscription/amqp/replayDeadLetters");
    assert_eq!((&replayed["entries"], &replayed["left"]), (&json!(0), &json!(1)));
    assert!(replayed["reason"].as_str().unwrap().contains("belongs to another tenant"), "{replayed}");
}

#[test]
fn a_dead_letter_follows_the_blind_keys_of_its_message() {
    let (_broker, channel) = start();
    channel.declare_exchange("failures", "direct", json!({}));
    channel.declare("work", json!({ "x-dead-letter-exchange": "failures" }));
    channel.declare("dead", json!({}));
    channel.bind("dead", "failures", "work");
    let headers = json!({ "BCC": ["work"] });
    channel.publish(&Publication { key: "elsewhere", body: "a", headers, ..Default::default() });
    channel.reject_next("work");
    channel.consume("dead");
    let letter = channel.receive(1).remove(0);
    assert_eq!(letter.body, "a");
    let mut names = letter.headers.as_object().unwrap().keys();
    assert_eq!(names.find(|name| name.to_lowercase().contains("bcc")), None);
}

#[test]
fn at_least_once_keeps_a_dead_letter_until_a_full_target_takes_it() {
    let (broker, channel) = start();
    channel.declare("dead", json!({ "x-max-length": 1, "x-overflow": "reject-publish" }));
    channel.declare("work", at_least_once(dying_into("dead", json!({ "x-message-ttl": 0 }))));
    channel.publish_all("work", &numbers(0..3));
    broker.pass_seconds(10);
    assert_eq!(channel.count("dead"), 1);
    let mut letters = Vec::new();
    broker.wait_until(|| {
        letters.extend(channel.drain("dead"));
        letters.len() >= 3
    });
    letters.sort();
    assert_eq!(letters, numbers(0..3));
}

#[test]
fn at_least_once_keeps_a_dead_letter_that_would_circle() {
    let (broker, channel) = start();
    channel.declare("dead", json!({}));
    channel.declare(
        "work",
        at_least_once(json!({ "x-message-ttl": 0, "x-dead-letter-exchange": "amq.direct" })),
    );
    channel.bind("work", "amq.direct", "work");
    channel.publish_all("work", &["kept"]);
    broker.pass_seconds(10);
    assert_eq!(broker.backlog("work", "amqp"), Some(1));
    channel.bind("dead", "amq.direct", "work");
    channel.consume("dead");
    assert_eq!(channel.receive_bodies(1), ["kept"]);
}

#[test]
fn dead_letters_that_their_target_refuses_hold_up_no_other_message() {
    let (broker, channel) = start();
    channel.declare("work", at_least_once(dying_into("later", json!({}))));
    for body in &numbers(0..300) {
        channel.publish(&Publication { key: "work", body, expiration: Some("1"), ..Default::default() });
    }
    channel.publish_all("work", &["live"]);
    broker.wait_until(|| channel.count("work") == 1);
    channel.consume("work");
    assert_eq!(channel.receive_bodies(1), ["live"]);
    channel.declare("later", json!({}));
    broker.wait_until(|| channel.count("later") == 300);
}

#[test]
fn stuck_dead_letters_count_against_the_limit_and_keep_the_queue_from_being_empty() {
    let (_broker, channel) = start();
    channel.declare("work", at_least_once(dying_into("missing", json!({ "x-max-length": 3 }))));
    for body in numbers(0..3) {
        channel.publish_all("work", &[body]);
        channel.reject_next("work");
    }
    let message = Publication { key: "work", body: "more", ..Default::default() };
    let confirms = [channel.try_publish(&message), channel.try_publish(&message)];
    assert!(confirms.contains(&Ok(Confirm::Nack)), "{confirms:?}");
    channel.drain("work");
    assert_closed(channel.delete_if_empty("work"), 406, "dead letters");
}

#[test]
fn a_queue_is_deleted_only_when_its_dead_letters_are_stored() {
    for (auto_delete, exclusive) in [(true, false), (false, true), (false, false)] {
        let (broker, channel) = start();
        channel.declare("dead", json!({}));
        let worker = Channel::open(&broker);
        let declare = queue::Declare {
            queue: "work".into(),
            durable: true,
            auto_delete,
            exclusive,
            arguments: table_of(&dying_into("dead", json!({}))),
            ..Default::default()
        };
        worker.try_declare(declare).unwrap();
        channel.publish_all("work", &numbers(0..500));
        worker.consume("work");
        let delivery_tag = worker.receive(500)[499].tag;
        let reject_all = basic::Nack { delivery_tag, multiple: true, requeue: false };
        worker.send(Method::Basic(basic::AMQPMethod::Nack(reject_all)));
        worker.close_connection();
        channel.delete_if_empty("work").unwrap();
        assert_eq!(channel.count("dead"), 500);
    }
}

#[test]
fn an_imported_limit_waits_for_its_dead_letter_queue_and_for_higher_policies() {
    let (broker, channel) = start();
    for queue in ["q-kept", "q-cut"] {
        channel.declare(queue, json!({}));
        channel.publish_all(queue, &["1", "2", "3"]);
    }
    let limit = json!({ "max-length": 1, "dead-letter-exchange": "amq.fanout" });
    let mut policies = vec![json!({ "name": "short", "pattern": "^q", "definition": limit })];
    for name in ["x", "y", "z", "kept"] {
        policies
            .push(json!({ "name": name, "pattern": name, "priority": 1, "definition": { "max-length": 9 } }));
    }
    let binding = json!({ "source": "amq.fanout", "destination": "dead", "destination_type": "queue" });
    let definitions = json!({ "policies": policies, "queues": [{ "name": "dead" }], "bindings": [binding] });
    assert_eq!(broker.http("POST", "/api/definitions", definitions).status, 200);
    assert_eq!(channel.drain("q-kept"), ["1", "2", "3"]);
    channel.consume("dead");
    let mut letters = channel.receive_bodies(2);
    letters.sort();
    assert_eq!(letters, ["1", "2"]);
}

#[test]
fn dead_letters_keep_their_routing_and_headers_on_a_broker_that_serves_only_openwire() {
    let (broker, channel) = start();
    channel.declare_exchange("graves", "topic", json!({}));
    channel.declare("dead", json!({}));
    channel.bind("dead", "graves", "#");
    channel.declare("work", json!({ "x-dead-letter-exchange": "graves", "x-message-ttl": 60_000 }));
    channel.publish_all("work", &["late"]);

    broker.restart_without_amqp();
    broker.pass_seconds(90);
    let get = json!({ "count": 2, "ackmode": "ack_requeue_false" });
    let letters = broker.http("POST", "/api/queues/%2F/dead/get", get).body;
    let [letter] = &letters.as_array().unwrap()[..] else { panic!("{letters}") };
    let death = &letter["properties"]["headers"]["x-death"][0];
    assert_eq!(
        json!([letter["payload"], death["queue"], death["reason"]]),
        json!(["late", "work", "expired"])
    );
}
