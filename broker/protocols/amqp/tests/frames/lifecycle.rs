//! Tests how a queue and its topic are created, changed and deleted.

use magnetar_proto_amqp::queue;
use magnetar_test_harness::TestBroker;
use serde_json::{Value, json};

use crate::client::{assert_closed, start};

fn queues(broker: &TestBroker) -> Vec<String> {
    let listed = broker.http("GET", "/api/queues?disable_stats=true", Value::Null).body;
    listed.as_array().unwrap().iter().map(|queue| queue["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_queue_and_its_topic_are_deleted_together_unless_others_use_the_topic() {
    let (broker, channel) = start();
    broker.on_topic("PUT", "older");
    for queue in ["own", "shared", "doomed", "older"] {
        channel.declare(queue, json!({}));
    }
    broker.subscribe("shared", "audit");
    channel.publish_all("shared", &["old"]);
    for queue in ["own", "shared", "older"] {
        channel.delete(queue);
    }
    broker.on_topic("DELETE", "doomed?force=true");
    broker.wait_until(|| queues(&broker).is_empty());
    let topics = broker.admin("GET", "persistent/public/default", Value::Null);
    assert_eq!(topics, json!(["persistent://public/default/older", "persistent://public/default/shared"]));
    channel.declare("shared", json!({}));
    assert_eq!(channel.count("shared"), 0);
}

#[test]
fn a_partitioned_topic_cannot_become_a_queue() {
    let (broker, channel) = start();
    broker.admin("PUT", "persistent/public/default/wide/partitions", json!(2));
    let declare = queue::Declare { queue: "wide".into(), durable: true, ..Default::default() };
    assert_closed(channel.try_declare(declare), 406, "partitioned");
}

#[test]
fn the_topic_of_a_queue_cannot_become_scalable() {
    let (broker, channel) = start();
    channel.declare("work", json!({}));
    broker.unload("work");
    for force in [false, true] {
        let path = format!("/admin/v2/scalable/public/default/work/migrate?force={force}");
        let refusal = broker.http("POST", &path, Value::Null).refusal();
        assert!(refusal.contains("holds an AMQP queue"), "{refusal}");
        channel.publish_all("work", &["kept"]);
        assert_eq!(channel.drain("work"), ["kept"]);
    }
}

#[test]
fn a_declaration_over_http_postpones_the_expiry_of_a_queue() {
    let (broker, channel) = start();
    let arguments = json!({ "x-expires": 60_000 });
    channel.declare("used", arguments.clone());
    channel.declare("unused", arguments.clone());
    channel.publish_all("used", &["kept"]);
    for _ in 0..3 {
        broker.pass_seconds(40);
        let declared = broker.http("PUT", "/api/queues/%2F/used", json!({ "arguments": arguments }));
        assert_eq!(declared.status, 204);
    }
    assert_eq!(queues(&broker), ["used"]);
    assert_eq!(channel.drain("used"), ["kept"]);
}

#[test]
fn a_topic_without_retention_has_that_of_its_stream_until_the_stream_is_deleted() {
    let (broker, channel) = start();
    broker.on_topic("PUT", "events");
    let retention_minutes = || broker.on_topic("GET", "events/retention")["retentionTimeInMinutes"].as_i64();
    for (mut arguments, minutes) in [(json!({ "x-max-age": "1h" }), 60), (json!({}), -1)] {
        arguments["x-queue-type"] = json!("stream");
        channel.declare("events", arguments);
        assert_eq!(retention_minutes(), Some(minutes));
        channel.delete("events");
        assert_eq!(retention_minutes(), None);
    }
}
