//! A connection in Kafka's protocol. It uses the versions without tagged fields, where there are any.

pub(crate) mod admin;
pub(crate) mod classic_member;
pub(crate) mod consumer;
pub(crate) mod member;
pub(crate) mod plain;
pub(crate) mod producer;
mod records;
pub(crate) mod route;
pub(crate) mod share;
pub(crate) mod transactor;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kacrab_protocol::generated::find_coordinator_request::FindCoordinatorRequestData;
use kacrab_protocol::generated::find_coordinator_response::FindCoordinatorResponseData;
use kacrab_protocol::generated::metadata_request::{MetadataRequestData, MetadataRequestTopic};
use kacrab_protocol::generated::metadata_response::MetadataResponseData;
use kacrab_protocol::generated::offset_commit_request::{
    OffsetCommitRequestData, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kacrab_protocol::generated::offset_commit_response::OffsetCommitResponseData;
use kacrab_protocol::generated::offset_fetch_request::{OffsetFetchRequestData, OffsetFetchRequestTopic};
use kacrab_protocol::generated::offset_fetch_response::OffsetFetchResponseData;
use kacrab_protocol::generated::sasl_authenticate_request::SaslAuthenticateRequestData;
use kacrab_protocol::generated::sasl_authenticate_response::SaslAuthenticateResponseData;
use kacrab_protocol::generated::sasl_handshake_request::SaslHandshakeRequestData;
use kacrab_protocol::generated::sasl_handshake_response::SaslHandshakeResponseData;
use kacrab_protocol::version::response_header_version;
use magnetar_proto_kafka::{Api, ProtocolError, Text, text};

use super::{Context, PASSWORD, Retry, Socket, in_time};
use crate::cluster::KAFKA_PORT;
use crate::plan::{StepId, TopicId};

const CLIENT_ID: &[u8] = b"simulation";

/// The key types of FindCoordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

/// The generated method that encodes a request of type `T`.
type Write<T> = fn(&T, &mut BytesMut, i16) -> Result<(), ProtocolError>;
/// The generated function that decodes a response of type `T`.
type Read<T> = fn(&mut Bytes, i16) -> Result<T, ProtocolError>;

fn version(api: Api) -> i16 {
    match api {
        Api::Produce | Api::Fetch | Api::Metadata | Api::OffsetCommit | Api::OffsetFetch => 5,
        Api::CreateTopics => 2,
        Api::IncrementalAlterConfigs => 0,
        _ => 1,
    }
}

/// A request type in one of its versions.
#[derive(Clone, Copy)]
struct Kind {
    key: i16,
    version: i16,
}

impl From<Api> for Kind {
    fn from(api: Api) -> Self {
        Kind { key: api as i16, version: version(api) }
    }
}

impl Kind {
    /// Returns the number of bytes that count the tagged fields of a header.
    fn tag_bytes(self) -> usize {
        usize::from(response_header_version(self.key, self.version) >= 1)
    }
}

struct Connection(Socket);

impl Connection {
    async fn open(context: &Context, address: &str) -> Result<Self, Retry> {
        let mut connection = Self(Socket::connect(context, address).await?);
        if let Some(user) = context.settings.user {
            connection.log_in(user).await?;
        }
        Ok(connection)
    }

    async fn log_in(&mut self, user: &str) -> Result<(), Retry> {
        let handshake = SaslHandshakeRequestData { mechanism: text("PLAIN"), ..Default::default() };
        let write = SaslHandshakeRequestData::write;
        let read = SaslHandshakeResponseData::read;
        succeeded(self.request(Api::SaslHandshake, &handshake, write, read).await?.error_code)?;
        let auth_bytes = format!("\0{user}\0{PASSWORD}").into();
        let login = SaslAuthenticateRequestData { auth_bytes, ..Default::default() };
        let write = SaslAuthenticateRequestData::write;
        let read = SaslAuthenticateResponseData::read;
        succeeded(self.request(Api::SaslAuthenticate, &login, write, read).await?.error_code)
    }

    async fn to_any_broker(context: &Context) -> Result<Self, Retry> {
        Self::open(context, &context.any_broker(KAFKA_PORT)).await
    }

    async fn to_leader(context: &Context, topic: TopicId, partition: u32) -> Result<Self, Retry> {
        let plan = &context.plan.topics[topic];
        // An auto-created topic has one partition, so it must not take the place of any other kind.
        Self::to_leader_of(context, &plan.path(), partition, plan.partitions == 1).await
    }

    async fn to_leader_of(
        context: &Context,
        topic: &str,
        partition: u32,
        may_create: bool,
    ) -> Result<Self, Retry> {
        let request = MetadataRequestData {
            topics: Some(vec![MetadataRequestTopic { name: Some(text(topic)), ..Default::default() }]),
            allow_auto_topic_creation: may_create,
            ..Default::default()
        };
        let mut connection = Self::to_any_broker(context).await?;
        let response = connection
            .request(Api::Metadata, &request, MetadataRequestData::write, MetadataResponseData::read)
            .await?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let leader_id =
            partitions.find(|found| found.partition_index == partition as i32).map(|found| found.leader_id);
        let leader = response.brokers.iter().find(|broker| Some(broker.node_id) == leader_id);
        let leader =
            leader.ok_or_else(|| Retry(format!("{topic} has no leader for partition {partition}")))?;
        Self::open(context, &format!("{}:{}", leader.host, leader.port)).await
    }

    async fn to_coordinator(context: &Context, group: StepId) -> Result<Self, Retry> {
        Self::to_coordinator_of(context, &group_name(group), GROUP_KEY).await
    }

    async fn to_coordinator_of(context: &Context, key: &str, key_type: i8) -> Result<Self, Retry> {
        let request = FindCoordinatorRequestData { key: text(key), key_type, ..Default::default() };
        let write = FindCoordinatorRequestData::write;
        let read = FindCoordinatorResponseData::read;
        let mut connection = Self::to_any_broker(context).await?;
        let response = connection.request(Api::FindCoordinator, &request, write, read).await?;
        succeeded(response.error_code)?;
        Self::open(context, &format!("{}:{}", response.host, response.port)).await
    }

    /// Commits an offset and returns the error code. `member` is the generation and id of a member of the group.
    async fn commit(
        &mut self,
        group: StepId,
        member: Option<(i32, Text)>,
        topic: &str,
        partition: u32,
        offset: i64,
    ) -> Result<i16, Retry> {
        let partition = OffsetCommitRequestPartition {
            partition_index: partition as i32,
            committed_offset: offset,
            ..Default::default()
        };
        let topic =
            OffsetCommitRequestTopic { name: text(topic), partitions: vec![partition], ..Default::default() };
        let (generation, member_id) = member.unwrap_or((-1, Text::default()));
        let request = OffsetCommitRequestData {
            group_id: text(group_name(group)),
            generation_id_or_member_epoch: generation,
            member_id,
            topics: vec![topic],
            ..Default::default()
        };
        let write = OffsetCommitRequestData::write;
        let read = OffsetCommitResponseData::read;
        let response = self.request(Api::OffsetCommit, &request, write, read).await?;
        Ok(only(only(response.topics)?.partitions)?.error_code)
    }

    /// Returns a group's committed offset, if it has one.
    async fn committed_offset(
        &mut self,
        group: StepId,
        topic: &str,
        partition: u32,
    ) -> Result<Option<i64>, Retry> {
        let topic = OffsetFetchRequestTopic {
            name: text(topic),
            partition_indexes: vec![partition as i32],
            ..Default::default()
        };
        let request = OffsetFetchRequestData {
            group_id: text(group_name(group)),
            topics: Some(vec![topic]),
            ..Default::default()
        };
        let write = OffsetFetchRequestData::write;
        let read = OffsetFetchResponseData::read;
        let response = self.request(Api::OffsetFetch, &request, write, read).await?;
        succeeded(response.error_code)?;
        let partition = only(only(response.topics)?.partitions)?;
        succeeded(partition.error_code)?;
        Ok(Some(partition.committed_offset).filter(|offset| *offset >= 0))
    }

    fn send<T>(&mut self, kind: impl Into<Kind>, request: &T, write: Write<T>) {
        let kind = kind.into();
        let mut frame = BytesMut::new();
        frame.put_i16(kind.key);
        frame.put_i16(kind.version);
        // Responses arrive in order, so the correlation id is not needed.
        frame.put_i32(0);
        frame.put_u16(CLIENT_ID.len() as u16);
        frame.put_slice(CLIENT_ID);
        frame.put_bytes(0, kind.tag_bytes());
        write(request, &mut frame, kind.version).expect("requests set only the fields of their version");
        self.0.output.put_u32(frame.len() as u32);
        self.0.output.put_slice(&frame);
    }

    /// Returns the next response. This method is cancel-safe.
    async fn receive<T>(&mut self, kind: impl Into<Kind>, read: Read<T>) -> Result<T, Retry> {
        let kind = kind.into();
        loop {
            let input = &mut self.0.input;
            let length = input.first_chunk().map(|length| u32::from_be_bytes(*length) as usize);
            if let Some(length) = length.filter(|length| input.len() >= 4 + length) {
                let mut frame = input.split_to(4 + length).freeze();
                frame.advance(8 + kind.tag_bytes());
                return Ok(read(&mut frame, kind.version)?);
            }
            self.0.exchange().await?;
        }
    }

    async fn request<T, R>(
        &mut self,
        kind: impl Into<Kind> + Copy,
        request: &T,
        write: Write<T>,
        read: Read<R>,
    ) -> Result<R, Retry> {
        self.send(kind, request, write);
        in_time(self.receive(kind, read)).await
    }
}

fn group_name(step: StepId) -> String {
    format!("group-{step}")
}

fn succeeded(error_code: i16) -> Result<(), Retry> {
    if error_code == 0 { Ok(()) } else { Err(Retry(format!("Kafka error code {error_code}"))) }
}

/// Returns the only element of a list in a response.
fn only<T>(list: Vec<T>) -> Result<T, Retry> {
    let [element] = list.try_into().map_err(|_| Retry("the response does not match the request".into()))?;
    Ok(element)
}
