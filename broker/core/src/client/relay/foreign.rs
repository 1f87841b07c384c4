//! Connects to the brokers of another cluster, which may be Apache Pulsar. It uses the relay's connections, with the
//! credentials in that cluster's record, and must never send this broker's own.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use magnetar_broker_cluster::calls::http::PeerClient;
use magnetar_broker_topic::{Attached, TopicError, TopicEvent};
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api::command_lookup_topic_response::LookupType;
use magnetar_proto_pulsar::api::{self, ServerError};
use magnetar_proto_pulsar::frame::FRAME_PADDING;
use magnetar_proto_pulsar::{Command, client};

use super::connection::{Connection, Member};
use super::{Lane, Relay, Traffic};
use crate::client::ClientError;

const QUIC_SCHEME: &str = "pulsar+quic://";
const REDIRECTS_MAX: usize = 10;

/// Number of bytes by which a replicated entry may exceed the largest message: a frame's padding, less 1 KiB for the
/// command. A new entry gets less, which leaves space for the metadata that replication adds.
const PADDING_BYTES: usize = FRAME_PADDING - (1 << 10);

pub struct ForeignCluster {
    pub peers: PeerClient,
    /// The `host:port` of the brokers that answer lookups. There is at least one.
    addresses: Vec<String>,
    listener: Option<String>,
    budget_bytes: usize,
    pool: Relay,
}

pub struct ForeignProducer {
    member: Member,
    topic: String,
    name: String,
}

fn refused(reason: impl Into<String>) -> ClientError {
    TopicError::NotAllowed(reason.into()).into()
}

fn unexpected(connection: &Connection) -> ClientError {
    connection.unreachable("the broker sent an unexpected response")
}

fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/')
}

impl ForeignCluster {
    /// `url` is a service URL with one or more hosts. Each connection holds `budget_bytes` of entries without a receipt.
    pub fn new(peers: PeerClient, url: &str, listener: Option<String>, budget_bytes: usize) -> Self {
        let addresses = url.split(',').map(|host| without_scheme(host.trim()).to_owned()).collect();
        let peers = peers.preferring_quic(url.starts_with(QUIC_SCHEME));
        ForeignCluster { peers, addresses, listener, budget_bytes, pool: Relay::default() }
    }

    fn connection(&self, address: &str, topic: &TopicName, traffic: Traffic) -> Arc<Connection> {
        let lane = Lane {
            address: address.to_owned(),
            tenant: Some(topic.namespace().tenant().to_owned()),
            traffic,
        };
        self.pool.connection(&self.peers, lane, self.budget_bytes)
    }

    /// Returns a connection for requests. It carries no entries, so a throttled topic does not delay them.
    fn any_connection(&self, topic: &TopicName) -> Arc<Connection> {
        let random: &SharedRandom = &self.peers.environment.random;
        self.connection(
            &self.addresses[random.next_u64() as usize % self.addresses.len()],
            topic,
            Traffic::Consumers,
        )
    }

    /// Returns the number of a topic's partitions, or `None` if the topic does not exist.
    pub async fn partitions(&self, topic: &TopicName) -> Result<Option<u32>, ClientError> {
        let connection = self.any_connection(topic);
        let request = |request_id| client::partitions(topic.as_str(), Some(false), request_id);
        match connection.request(request).await? {
            Command::PartitionMetadataResponse(response) if response.error.is_none() => {
                Ok(Some(response.partitions()))
            }
            Command::PartitionMetadataResponse(response)
                if response.error() == ServerError::TopicNotFound =>
            {
                Ok(None)
            }
            Command::PartitionMetadataResponse(response) => Err(refused(response.message())),
            _ => Err(unexpected(&connection)),
        }
    }

    async fn owner_of(&self, topic: &TopicName) -> Result<String, ClientError> {
        let mut connection = self.any_connection(topic);
        let mut authoritative = None;
        for _ in 0..REDIRECTS_MAX {
            let listener = self.listener.clone();
            let request = |request_id| client::lookup(topic.as_str(), authoritative, listener, request_id);
            let Command::LookupTopicResponse(response) = connection.request(request).await? else {
                return Err(unexpected(&connection));
            };
            let url = client::broker_url(&response, self.peers.uses_tls());
            match (response.response(), url.map(without_scheme)) {
                (LookupType::Failed, _) => return Err(refused(response.message())),
                (LookupType::Connect, _) if response.proxy_through_service_url() => {
                    return Ok(connection.address.clone());
                }
                (LookupType::Connect, Some(address)) => return Ok(address.to_owned()),
                (LookupType::Redirect, Some(address)) => {
                    connection = self.connection(address, topic, Traffic::Consumers)
                }
                (_, None) => {
                    return Err(refused(
                        "the topic's broker has no port for this link; check that both sides use TLS or neither",
                    ));
                }
            }
            authoritative = response.authoritative;
        }
        Err(connection.unreachable("the lookup was redirected too often"))
    }

    /// Opens a producer that declares the remote topic's latest schema, which a topic that enforces one requires.
    pub async fn open_producer(
        &self,
        topic: &TopicName,
        name: String,
        is_encrypted: bool,
        listener: impl Fn(TopicEvent) + Send + Sync + 'static,
    ) -> Result<ForeignProducer, ClientError> {
        let connection = self.connection(&self.owner_of(topic).await?, topic, Traffic::Producers);
        let member = connection.join(Attached::Producer, Arc::new(listener))?;
        let latest = |request_id| {
            Command::from(api::CommandGetSchema {
                request_id,
                topic: topic.to_string(),
                schema_version: None,
            })
        };
        let Command::GetSchemaResponse(latest) = member.connection.request(latest).await? else {
            return Err(unexpected(&member.connection));
        };
        let request = |request_id| {
            Command::from(api::CommandProducer {
                topic: topic.to_string(),
                producer_id: member.id,
                request_id,
                producer_name: Some(name.clone()),
                encrypted: Some(is_encrypted),
                schema: latest.schema,
                ..Default::default()
            })
        };
        member.connection.request(request).await?;
        Ok(ForeignProducer { member, topic: topic.to_string(), name })
    }
}

impl ForeignProducer {
    /// Returns the remote broker's address, with a scheme if the connection uses QUIC.
    pub fn address(&self) -> String {
        let connection = &self.member.connection;
        let scheme = if connection.is_quic.load(Ordering::Relaxed) { QUIC_SCHEME } else { "" };
        format!("{scheme}{}", connection.address)
    }

    pub fn budget(&self) -> &ByteBudget {
        &self.member.connection.budget
    }

    /// Registers a schema for the remote topic if it is new there, and returns its version.
    pub async fn schema_version(&self, schema: api::Schema) -> Result<Option<Bytes>, ClientError> {
        let topic = self.topic.clone();
        let producer_name = Some(self.name.clone());
        let request = |request_id| {
            Command::from(api::CommandGetOrCreateSchema { request_id, topic, schema, producer_name })
        };
        match self.member.connection.request(request).await? {
            Command::GetOrCreateSchemaResponse(response) if response.error_code.is_none() => {
                Ok(response.schema_version)
            }
            Command::GetOrCreateSchemaResponse(response) => Err(refused(format!(
                "the remote topic does not accept a message's schema: {}",
                response.error_message()
            ))),
            _ => Err(unexpected(&self.member.connection)),
        }
    }

    /// Returns whether an entry may be sent in parts. Apache Pulsar's deduplication expects one entry for each position.
    pub fn accepts_parts(&self) -> bool {
        self.member.connection.is_magnetar()
    }

    /// Refuses an entry for which the broker would close the connection of all its producers.
    pub fn check_size(&self, entry: &Bytes) -> Result<(), ClientError> {
        let bytes_max = self.member.connection.message_bytes_max();
        if entry.len() > bytes_max + PADDING_BYTES {
            Err(ClientError::TooLarge { bytes: entry.len(), bytes_max })
        } else {
            Ok(())
        }
    }

    pub fn send(&self, command: api::CommandSend, entry: Bytes, ticket: Arc<Ticket>) {
        self.member.connection.send_entry(
            api::CommandSend { producer_id: self.member.id, ..command }.into(),
            entry,
            ticket,
        );
    }
}
