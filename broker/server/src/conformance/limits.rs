//! Tests limits on connections, login time, sizes, memory and rates, and the handling of slow readers.

use std::pin::pin;

use magnetar_common::net::ADMISSION_TIME;
use serde_json::json;

use super::driver::{Driver, Failure, Transport};
use super::site::{ACME, BETA, Key, TestBroker, settle, until};

/// The broker's request memory in the memory tests. One tenant's share is a quarter of it.
const MEMORY_BYTES: usize = 8 << 20;
const SHARE_BYTES: usize = MEMORY_BYTES / 4;
/// A large message size that every protocol accepts.
const LARGE_BYTES: usize = 900 << 10;
/// A number of large messages that together exceed the request memory.
const CLIENT_COUNT: usize = 12;

pub(super) fn payload(bytes: usize) -> String {
    "x".repeat(bytes)
}

async fn with_little_memory() -> TestBroker {
    TestBroker::start_with(|config| {
        config.memory_bytes = 4 * MEMORY_BYTES;
        config.publish_buffer_bytes = 1 << 20;
    })
    .await
}

/// Sends a large message without its last byte, and returns that byte.
fn send_all_but_the_end(client: &mut impl Driver, topic: &str) -> u8 {
    let mut request = client.encode_publish(topic, &payload(LARGE_BYTES));
    let end = request.pop().expect("a request");
    client.wire().send(&request);
    end
}

/// Checks that a large message can be published. The clock does not advance, so no timeout can free memory
/// for it.
async fn assert_large_message_passes<D: Driver>(site: &TestBroker, role: &str, topic: &str) {
    settle().await;
    assert_eq!(site.producer::<D>(role, topic).await.publish(topic, &payload(LARGE_BYTES)).await, Ok(()));
    assert!(site.charged() <= MEMORY_BYTES, "{} bytes are charged", site.charged());
}

async fn limit_acme_to_one_message_a_second(site: &TestBroker) {
    site.admin("PUT", "resourcegroups/tenant:acme", json!({ "publishRateInMsgs": 1 })).await;
    settle().await;
}

pub(super) async fn connections_above_the_limit_are_closed<D: Driver>() {
    const LIMIT: usize = 3;
    let site = TestBroker::start_with(|config| config.max_connections = LIMIT).await;
    let token = site.lasting_token("acme", Key::Permanent);
    settle().await;
    let mut clients = Vec::new();
    for _ in 0..LIMIT {
        clients.push(site.producer::<D>("acme", ACME).await);
    }
    assert_eq!(site.login::<D>(&token).await.err(), Some(Failure::Closed));
    assert_eq!(clients[0].publish(ACME, "first").await, Ok(()));
    clients.pop();
    while site.login::<D>(&token).await.is_err() {}
    site.stop().await;
}

pub(super) async fn a_client_that_does_not_log_in_in_time_is_closed<D: Driver>() {
    let site = TestBroker::start().await;
    let mut prompt: D = site.producer("acme", ACME).await;
    let mut late: D = site.connect().await;
    let request = late.encode_publish(ACME, "first");
    late.wire().send(&request[..1]);
    site.pass_seconds(ADMISSION_TIME.as_secs()).await;
    late.wire().closed().await;
    assert_eq!(prompt.publish(ACME, "first").await, Ok(()));
    site.stop().await;
}

pub(super) async fn a_large_request_before_the_login_is_refused<D: Driver>() {
    let site = TestBroker::start().await;
    let mut client: D = site.connect().await;
    send_all_but_the_end(&mut client, ACME);
    client.refused().await;
    site.stop().await;
}

pub(super) async fn an_oversized_message_is_refused<D: Driver>() {
    let site = TestBroker::start().await;
    let oversized = payload(site.broker.service().config.max_message_bytes + (1 << 20));
    let outcome = site.producer::<D>("acme", ACME).await.publish(ACME, &oversized).await;
    assert!(matches!(outcome, Err(Failure::Closed | Failure::Other(_))), "{outcome:?}");
    until(|| site.charged() == 0).await;
    assert_eq!(site.producer::<D>("acme", ACME).await.publish(ACME, "first").await, Ok(()));
    let mut consumer: D = site.consumer("acme", ACME).await;
    assert_eq!(site.while_time_passes(consumer.receive()).await, Ok("first".into()));
    site.stop().await;
}

pub(super) async fn an_announced_length_is_not_charged<D: Driver>() {
    let site = with_little_memory().await;
    let mut stalled = Vec::new();
    for _ in 0..CLIENT_COUNT {
        let mut client: D = site.producer("acme", ACME).await;
        let request = client.encode_publish(ACME, &payload(LARGE_BYTES));
        client.wire().send(&request[..1_000]);
        stalled.push(client);
    }
    assert_large_message_passes::<D>(&site, "acme", ACME).await;
    until(|| site.charged() == 0).await;
    site.stop().await;
}

pub(super) async fn stalled_requests_of_clients_without_grants_delay_no_tenant<D: Driver>() {
    let site = with_little_memory().await;
    let mut stalled = Vec::new();
    for number in 0..CLIENT_COUNT {
        let mut client: D = site.client(&format!("nobody-{number}")).await;
        send_all_but_the_end(&mut client, ACME);
        stalled.push(client);
    }
    assert_large_message_passes::<D>(&site, "acme", ACME).await;
    site.stop().await;
}

pub(super) async fn stalled_requests_of_one_tenant_delay_no_other<D: Driver>() {
    let site = with_little_memory().await;
    let mut stalled = Vec::new();
    for _ in 0..CLIENT_COUNT {
        // Both tenants use the same role, so only the topics distinguish them.
        let mut client: D = site.producer("root", BETA).await;
        send_all_but_the_end(&mut client, BETA);
        stalled.push(client);
    }
    until(|| site.charged() > SHARE_BYTES).await;
    assert_large_message_passes::<D>(&site, "root", ACME).await;
    site.stop().await;
}

pub(super) async fn half_received_requests_that_exceed_the_memory_all_complete<D: Driver>() {
    let site = with_little_memory().await;
    let mut clients = Vec::new();
    for _ in 0..CLIENT_COUNT {
        clients.push(site.producer::<D>("acme", ACME).await);
    }
    let ends = Vec::from_iter(clients.iter_mut().map(|client| send_all_but_the_end(client, ACME)));
    until(|| site.charged() > SHARE_BYTES).await;
    settle().await;
    assert!(site.charged() <= MEMORY_BYTES, "{} bytes are charged", site.charged());
    for (client, end) in clients.iter_mut().zip(ends) {
        client.wire().send(&[end]);
    }
    for client in &mut clients {
        assert_eq!(client.receipt().await, Ok(()));
    }
    until(|| site.charged() == 0).await;
    site.stop().await;
}

pub(super) async fn a_publish_rate_throttles_only_its_tenant<D: Driver>() {
    let site = TestBroker::start().await;
    limit_acme_to_one_message_a_second(&site).await;
    let mut throttled: D = site.producer("acme", ACME).await;
    let mut free: D = site.producer("beta", BETA).await;
    {
        let mut publishing = pin!(async {
            for _ in 0..3 {
                assert_eq!(throttled.publish(ACME, "throttled").await, Ok(()));
            }
        });
        for _ in 0..20 {
            tokio::select! {
                biased;
                () = &mut publishing => panic!("three messages were stored while the clock stood still"),
                outcome = free.publish(BETA, "free") => assert_eq!(outcome, Ok(())),
            }
        }
        site.while_time_passes(publishing).await;
    }
    site.stop().await;
}

pub(super) async fn throttled_requests_are_charged_and_delay_no_other_tenant<D: Driver>() {
    let site = with_little_memory().await;
    limit_acme_to_one_message_a_second(&site).await;
    let mut throttled = Vec::new();
    for _ in 0..CLIENT_COUNT {
        throttled.push(site.producer::<D>("acme", ACME).await);
    }
    for client in &mut throttled {
        let end = send_all_but_the_end(client, ACME);
        client.wire().send(&[end]);
    }
    until(|| site.charged() > SHARE_BYTES).await;
    assert_large_message_passes::<D>(&site, "beta", BETA).await;
    assert!(site.charged() > SHARE_BYTES, "only {} bytes are charged", site.charged());
    site.stop().await;
}

pub(super) async fn a_throttled_topic_delays_no_other_topic_of_its_tenant<D: Driver>() {
    const FREE: &str = "acme/shop/free";
    let site = with_little_memory().await;
    site.admin("PUT", &format!("persistent/{FREE}"), json!({})).await;
    site.admin("POST", &format!("persistent/{ACME}/publishRate"), json!({ "publishThrottlingRateInMsg": 1 }))
        .await;
    settle().await;
    let mut throttled = Vec::new();
    for _ in 0..CLIENT_COUNT {
        throttled.push(site.producer::<D>("root", ACME).await);
    }
    for client in &mut throttled {
        let end = send_all_but_the_end(client, ACME);
        client.wire().send(&[end]);
    }
    until(|| site.charged() > SHARE_BYTES).await;
    assert_large_message_passes::<D>(&site, "root", FREE).await;
    site.stop().await;
}

pub(super) async fn a_slow_reader_delays_no_other_client_and_loses_nothing<D: Driver>() {
    let site = TestBroker::start().await;
    let mut producer: D = site.producer("acme", ACME).await;
    let mut slow: D = site.consumer("acme", ACME).await;
    // Together the messages exceed what the network and the broker buffer for one reader.
    let messages = Vec::from_iter((0..CLIENT_COUNT).map(|number| format!("{number}{}", payload(200 << 10))));
    for message in &messages {
        assert_eq!(producer.publish(ACME, message).await, Ok(()));
    }
    slow.request_messages();
    site.pass_seconds(1).await;
    for mut consumer in [site.consumer("acme", ACME).await, slow] {
        for (number, message) in messages.iter().enumerate() {
            let received = site.while_time_passes(consumer.receive()).await;
            assert_eq!(received.map(|received| received == *message), Ok(true), "message {number}");
        }
    }
    site.stop().await;
}
