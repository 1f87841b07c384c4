//! Creates the objects of RocketMQ's remoting protocol and of its gRPC API.

use magnetar_broker_topic::accounts::Purpose;
use magnetar_proto_rocketmq::codes::request;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::grpc::Empty;
use serde_json::json;

use super::{SUBSCRIPTIONS_PER_TOPIC, name, topic_name};
use crate::conformance::driver::{Driver, Outcome, Transport};
use crate::conformance::grpc::{Grpc, frame};
use crate::conformance::rocketmq::RocketMq;
use crate::conformance::site::{ACME, TestBroker, settle, until};
use crate::conformance::tenants::{Bystander, EXPIRY_SECONDS, assert_all_is_released};

async fn join(client: &mut RocketMq, number: usize, field: &str) -> Outcome {
    let group = json!({ "groupName": name(number), "subscriptionDataSet": [{ "topic": "orders", "subString": "*" }] });
    let body = json!({ "clientID": "client", field: [group] });
    client.call(Command::new(request::HEARTBEAT).with_body(body.to_string()), ACME).await
}

pub(super) async fn producer_group(client: &mut RocketMq, number: usize) -> Outcome {
    join(client, number, "producerDataSet").await
}

pub(super) async fn consumer_group(client: &mut RocketMq, number: usize) -> Outcome {
    join(client, number, "consumerDataSet").await
}

pub(crate) async fn group_settings(client: &mut RocketMq, number: usize) -> Outcome {
    let policy = json!({ "customizedRetryPolicy": { "next": vec![1_000; 64] } });
    let body = json!({ "groupName": name(number), "groupRetryPolicy": policy });
    client.call(Command::new(request::UPDATE_GROUP).with_body(body.to_string()), ACME).await
}

pub(super) async fn offset(client: &mut RocketMq, number: usize) -> Outcome {
    let store =
        Command::new(request::STORE_OFFSET).with("consumerGroup", name(number)).with("commitOffset", 0);
    let topic = topic_name(number / SUBSCRIPTIONS_PER_TOPIC);
    if number.is_multiple_of(SUBSCRIPTIONS_PER_TOPIC) {
        client.publish(&topic, "first").await?;
    }
    client.call(store, &topic).await
}

/// The remoting protocol refuses no request in progress. The broker stops reading the connection instead.
pub(super) async fn send_waiting_pulls_until_they_are_not_read() {
    const CONNECTIONS: usize = 8;
    const PULLS: usize = 8_000;
    const MAY_WAIT_AND_HAS_FILTER: u8 = 6;
    let site = TestBroker::start().await;
    let mut bystander = Bystander::<RocketMq>::start(&site).await;
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut client: RocketMq = site.consumer("acme", ACME).await;
        let pull = Command::new(request::PULL)
            .with("consumerGroup", "g")
            .with("queueOffset", 0)
            .with("sysFlag", MAY_WAIT_AND_HAS_FILTER)
            .with("suspendTimeoutMillis", EXPIRY_SECONDS * 1_000);
        let pulls = client.encode(pull, ACME).repeat(PULLS);
        client.wire().send(&pulls);
        clients.push(client);
    }
    let acme = site.broker.service().accounts.of_tenant("acme");
    until(|| acme.is_exhausted(Purpose::Clients)).await;
    for _ in 0..10 {
        bystander.assert_served(&site).await;
        settle().await;
    }
    drop((clients, bystander));
    assert_all_is_released(site).await;
}

pub(super) async fn telemetry_stream(client: &mut Grpc, _: usize) -> Outcome {
    client.open_telemetry(ACME).await
}

/// Starts a call that waits for messages. A heartbeat follows, which is refused as soon as further calls are.
pub(super) async fn waiting_receive(client: &mut Grpc, _: usize) -> Outcome {
    let call = client.start("ReceiveMessage", ACME, client.encode_receive(ACME, 60))?;
    client.unread.push_back(call);
    client.call("Heartbeat", ACME, frame(&Empty {})).await
}
