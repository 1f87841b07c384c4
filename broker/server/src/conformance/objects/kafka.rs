//! Creates the objects of the Kafka protocol.

use magnetar_proto_kafka::messages::add_offsets_to_txn_request::AddOffsetsToTxnRequestData;
use magnetar_proto_kafka::messages::add_offsets_to_txn_response::AddOffsetsToTxnResponseData;
use magnetar_proto_kafka::messages::alter_client_quotas_request::{
    AlterClientQuotasRequestData, EntityData, EntryData, OpData,
};
use magnetar_proto_kafka::messages::alter_client_quotas_response::AlterClientQuotasResponseData;
use magnetar_proto_kafka::messages::consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData;
use magnetar_proto_kafka::messages::consumer_group_heartbeat_response::ConsumerGroupHeartbeatResponseData;
use magnetar_proto_kafka::messages::create_topics_request::{CreatableTopic, CreateTopicsRequestData};
use magnetar_proto_kafka::messages::create_topics_response::CreateTopicsResponseData;
use magnetar_proto_kafka::messages::find_coordinator_request::FindCoordinatorRequestData;
use magnetar_proto_kafka::messages::init_producer_id_request::InitProducerIdRequestData;
use magnetar_proto_kafka::messages::init_producer_id_response::InitProducerIdResponseData;
use magnetar_proto_kafka::messages::join_group_request::{JoinGroupRequestData, JoinGroupRequestProtocol};
use magnetar_proto_kafka::messages::join_group_response::JoinGroupResponseData;
use magnetar_proto_kafka::messages::offset_commit_request::*;
use magnetar_proto_kafka::messages::offset_commit_response::OffsetCommitResponseData;
use magnetar_proto_kafka::messages::share_group_heartbeat_request::ShareGroupHeartbeatRequestData;
use magnetar_proto_kafka::messages::share_group_heartbeat_response::ShareGroupHeartbeatResponseData;
use magnetar_proto_kafka::messages::txn_offset_commit_request::*;
use magnetar_proto_kafka::messages::txn_offset_commit_response::TxnOffsetCommitResponseData;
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
    let names = (0..3).map(|number| text(format!("{number:0200}")));
    let request = message!(ConsumerGroupHeartbeatRequestData {
        group_id: text(group),
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(names.chain([text(split_topic(topic).1)]).collect()),
        topic_partitions: Some(Vec::new())
    });
    let response = ask!(client, ConsumerGroupHeartbeat, request => ConsumerGroupHeartbeatResponseData);
    check_with_reason(response.error_code, &response.error_message)
}

pub(crate) async fn share_heartbeat(client: &mut Kafka, group: &str, topic: &str) -> Outcome {
    let names = (0..3).map(|number| text(format!("{number:0200}")));
    let request = message!(ShareGroupHeartbeatRequestData {
        group_id: text(group),
        member_id: text("member"),
        subscribed_topic_names: Some(names.chain([text(split_topic(topic).1)]).collect())
    });
    let response = ask!(client, ShareGroupHeartbeat, request => ShareGroupHeartbeatResponseData);
    check_with_reason(response.error_code, &response.error_message)
}

pub(crate) async fn share_group(client: &mut Kafka, number: usize) -> Outcome {
    let group = format!("shared-{number}");
    find_coordinator(client, &group).await?;
    share_heartbeat(client, &group, ACME).await
}

async fn producer_of(client: &mut Kafka, id: &str) -> Outcome<InitProducerIdResponseData> {
    let request = message!(InitProducerIdRequestData {
        transactional_id: Some(text(id)),
        transaction_timeout_ms: 30_000
    });
    let response = ask!(client, InitProducerId, request => InitProducerIdResponseData);
    check(response.error_code)?;
    Ok(response)
}

pub(crate) async fn init_producer(client: &mut Kafka, id: &str) -> Outcome {
    producer_of(client, id).await.map(drop)
}

pub(crate) async fn group(client: &mut Kafka, number: usize) -> Outcome {
    find_coordinator(client, &name(number)).await?;
    commit(client, &name(number), ACME).await
}

pub(super) async fn member(client: &mut Kafka, number: usize) -> Outcome {
    find_coordinator(client, &name(number / 10)).await?;
    heartbeat(client, &name(number / 10), ACME).await
}

/// Joins a new group with many protocols. The response comes after the group's initial delay.
pub(super) async fn classic_member(client: &mut Kafka, number: usize) -> Outcome {
    find_coordinator(client, &name(number)).await?;
    let protocol = |number| {
        message!(JoinGroupRequestProtocol {
            name: text(name(number)),
            metadata: payload(LONG_BYTES * 4).into()
        })
    };
    let request = message!(JoinGroupRequestData {
        group_id: text(name(number)),
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        protocol_type: text("consumer"),
        protocols: (0..10).map(protocol).collect()
    });
    check(ask!(client, JoinGroup, request => JoinGroupResponseData).error_code)
}

/// Begins a transaction that commits an offset with long metadata, and leaves it open.
pub(super) async fn open_transaction(client: &mut Kafka, number: usize) -> Outcome {
    let id = name(number);
    find_coordinator(client, &id).await?;
    let InitProducerIdResponseData { producer_id, producer_epoch, .. } = producer_of(client, &id).await?;
    let request = message!(AddOffsetsToTxnRequestData {
        transactional_id: text(&id),
        producer_id,
        producer_epoch,
        group_id: text(&id)
    });
    check(ask!(client, AddOffsetsToTxn, request => AddOffsetsToTxnResponseData).error_code)?;
    let partitions = vec![message!(TxnOffsetCommitRequestPartition {
        committed_offset: 1,
        committed_metadata: Some(text(payload(LONG_BYTES * 4)))
    })];
    let request = message!(TxnOffsetCommitRequestData {
        transactional_id: text(&id),
        producer_id,
        producer_epoch,
        group_id: text(&id),
        topics: vec![message!(TxnOffsetCommitRequestTopic { name: text(split_topic(ACME).1), partitions })]
    });
    let response = ask!(client, TxnOffsetCommit, request => TxnOffsetCommitResponseData);
    check(response.topics[0].partitions[0].error_code)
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

pub(in crate::conformance) async fn quota(client: &mut Kafka, number: usize) -> Outcome {
    let entity = |kind: &'static str| {
        message!(EntityData { entity_type: text(kind), entity_name: Some(text(format!("{number:0>250}"))) })
    };
    let rate = message!(OpData { key: text("producer_byte_rate"), value: 1_000.0 });
    let entry = message!(EntryData { entity: vec![entity("user"), entity("client-id")], ops: vec![rate] });
    let request = message!(AlterClientQuotasRequestData { entries: vec![entry] });
    let response = ask!(client, AlterClientQuotas, request => AlterClientQuotasResponseData);
    check_with_reason(response.entries[0].error_code, &response.entries[0].error_message)
}
