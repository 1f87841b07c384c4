//! Tests the creation of topics, their routes, and the messages that they refuse.

use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::properties::DELAY_SECONDS;
use serde_json::{Value, json};

use crate::client::{on_queue, pull_request, send_request, start};

#[test]
fn the_route_for_a_new_topic_has_no_more_queues_than_the_topic_will() {
    let (broker, mut client) = start();
    let creation =
        json!({ "allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 2 });
    broker.set_namespace_policy("autoTopicCreation", creation);
    let route = client.call_for_json(Command::new(request::ROUTE).with("topic", "TBW102"));
    assert_eq!(route["queueDatas"][0]["writeQueueNums"], 2, "{route}");
}

#[test]
fn retry_and_dead_letter_topics_cannot_be_created_with_partitions() {
    let (broker, mut client) = start();
    for topic in ["%DLQ%g", "%RETRY%g"] {
        let path = format!("/admin/v2/persistent/public/default/{}/partitions", topic.replace('%', "%25"));
        let refusal = broker.http("PUT", &path, json!(2)).refusal();
        assert!(refusal.contains("without partitions"), "{refusal}");
        client.create(topic, 2);
        client.send_all(topic, &["failed"]);
        assert_eq!(client.bodies(topic), ["failed"]);
    }
}

#[test]
fn the_refused_migration_to_a_scalable_topic_names_rocketmq() {
    let (broker, mut client) = start();
    client.send_all("t", &["x"]);
    let refusal = broker.http("POST", "/admin/v2/scalable/public/default/t/migrate", Value::Null).refusal();
    assert!(refusal.contains("RocketMQ clients have used it"), "{refusal}");
}

#[test]
fn a_message_that_would_not_fit_a_pulsar_consumers_frame_is_refused() {
    let (_broker, mut client) = start();
    let largest = "x".repeat(5 << 20);
    let long = "x".repeat(20_000);
    client.call(send_request("t", &largest, &[("note", &long[..4_000])]));
    client.expect(send_request("t", &largest, &[("note", &long)]), &[response::ILLEGAL_MESSAGE]);
    let delayed = send_request("t", &largest, &[("note", &long), (DELAY_SECONDS, "60")]);
    client.expect(delayed, &[response::ILLEGAL_MESSAGE]);
}

#[test]
fn bad_input_is_refused_and_the_connection_stays_usable() {
    let (_broker, mut client) = start();
    let four_hundred_days = (400 * 86_400).to_string();
    let bad_filter = pull_request("t", "g", 0).with("subscription", "a >").with("expressionType", "SQL92");
    for (code, command) in [
        (response::ILLEGAL_MESSAGE, send_request("t", "x", &[(DELAY_SECONDS, &four_hundred_days)])),
        (response::ILLEGAL_MESSAGE, send_request("t", "x", &[("large", &"x".repeat(40_000))])),
        (response::NO_TOPIC, send_request("t", "x", &[]).with("queueId", 1)),
        (response::INVALID_FILTER, bad_filter),
        (response::ERROR, send_request("__rocketmq_delayed", "x", &[])),
        (response::UNKNOWN_REQUEST, Command::new(9_999)),
    ] {
        client.expect(command, &[code]);
    }
    assert_eq!(client.call(send_request("t", "fine", &[])).field("queueOffset"), Some("0"));
    assert_eq!(client.bodies("t"), ["fine"]);
}

#[test]
fn a_search_by_time_goes_by_the_time_of_storage_and_not_by_the_born_time() {
    let (broker, mut client) = start();
    client.send_all("t", &["earlier"]);
    broker.pass_seconds(60);
    let since_ms = broker.unix_ms();
    client.call(send_request("t", "born long ago", &[]).with("bornTimestamp", 1));
    let found = client.call(on_queue(request::OFFSET_BY_TIME, "t").with("timestamp", since_ms));
    assert_eq!(found.field("offset"), Some("1"));
}
