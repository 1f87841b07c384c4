//! Creates the objects of the Kafka protocol.

use magnetar_proto_kafka::messages::consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData;
use magnetar_proto_kafka::messages::consumer_group_heartbeat_response::ConsumerGroupHeartbeatResponseData;
use magnetar_proto_kafka::messages::create_topics_request::{CreatableTopic, CreateTopicsRequestData};
use magnetar_proto_kafka::messages::create_topics_response::CreateTopicsResponseData;
use magnetar_proto_kafka::messages::find_coordinator_request::FindCoordinatorRequestData;
use magnetar_proto_kafka::messages::init_producer_id_request::InitProducerIdRequestData;
use magnetar_proto_kafka::messages::init_producer_id_response::InitProducerIdResponseData;
use magnetar_proto_kafka::messages::offset_commit_request::*;
use magnetar_proto_kafka::messages::offset_commit_response::OffsetCommitResponseData;
use magnetar_proto_kafka::{Api, Text, text};

use super::name;
use crate::conformance::driver::{Driver, Outcome, split_topic};
use crate::conformance::kafka::{Kafka, call, check, message, oldest_version};
use crate::conformance::limits::payload;
use crate::conformance::site::ACME;

/// The size of long ids and metadata. Each object takes a write to the bookie, so small ones would take long to fill the memory.
const LONG_BYTES: usize = 1_000;

/// Sends a request, and decodes its response.
macro_rules! ask {
    ($client:expr, $api:ident, $request:expr => $response:ident) => {{
        let mut body = call!($client, Api::$api, $request).await?;
        $response::read(&mut body, oldest_version(Api::$api)).expect("a valid response")
    }};
}

fn check_with_reason(code: i16, reason: &Option<Text>) -> Outcome {
    check(code).map_err(|failure| failure.unless_exhausted(reason.as_ref().map_or("", Text::as_str)))
}

/// Makes the broker create the topics of its coordinators, as a client does before its first request to one.
async fn find_coordinator(client: &mut Kafka, key: &str) -> Outcome {
    call!(client, Api::FindCoordinator, message!(FindCoordinatorRequestData { key: text(key) }))
        .await
        .map(drop)
}

pub(crate) async fn commit(client: &mut Kafka, group: &str, topic: &str) -> Outcome {
    let partitions = vec![message!(OffsetCommitRequestPartition {
        committed_offset: 1,
        committed_metadata: Some(text(payload(LONG_BYTES * 4)))
    })];
    let request = message!(OffsetCommitRequestData {
        group_id: text(group),
        topics: vec![message!(OffsetCommitRequestTopic { name: text(split_topic(topic).1), partitions })]
    });
    let response = ask!(client, OffsetCommit, request => OffsetCommitResponseData);
    check(response.topics[0].partitions[0].error_code)
}

pub(crate) async fn heartbeat(client: &mut Kafka, group: &str, topic: &str) -> Outcome {
    let names = (0..20).map(|number| text(format!("{number:0200}")));
    let request = message!(ConsumerGroupHeartbeatRequestData {
        group_id: text(group),
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(names.chain([text(split_topic(topic).1)]).collect()),
        topic_partitions: Some(Vec::new())
    });
    let response = ask!(client, ConsumerGroupHeartbeat, request => ConsumerGroupHeartbeatResponseData);
    check_with_reason(response.error_code, &response.error_message)
}

pub(crate) async fn init_producer(client: &mut Kafka, id: &str) -> Outcome {
    let request = message!(InitProducerIdRequestData {
        transactional_id: Some(text(id)),
        transaction_timeout_ms: 30_000
    });
    check(ask!(client, InitProducerId, request => InitProducerIdResponseData).error_code)
}

pub(crate) async fn group(client: &mut Kafka, number: usize) -> Outcome {
    find_coordinator(client, &name(number)).await?;
    commit(client, &name(number), ACME).await
}

pub(super) async fn member(client: &mut Kafka, number: usize) -> Outcome {
    find_coordinator(client, &name(number / 10)).await?;
    heartbeat(client, &name(number / 10), ACME).await
}

pub(crate) async fn transactional_id(client: &mut Kafka, number: usize) -> Outcome {
    init_producer(client, &(name(number) + &payload(number.min(LONG_BYTES)))).await
}

pub(super) async fn topic(client: &mut Kafka, number: usize) -> Outcome {
    let topic =
        message!(CreatableTopic { name: text(name(number)), num_partitions: 1, replication_factor: 1 });
    let response = ask!(client, CreateTopics, message!(CreateTopicsRequestData { topics: vec![topic] }) => CreateTopicsResponseData);
    check_with_reason(response.topics[0].error_code, &response.topics[0].error_message)?;
    client.subscribe(&super::topic_name(number)).await
}
