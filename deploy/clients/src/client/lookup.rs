//! Sends partition metadata requests and topic lookups, which precede the creation of a producer or consumer.
//!
//! Each function uses only the connection that it is given; the caller follows redirects.

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{
    CommandLookupTopic, CommandPartitionedTopicMetadata, command_lookup_topic_response,
    command_partitioned_topic_metadata_response,
};

use super::ClientError;
use super::connection::Connection;
use super::url::Scheme;

/// Maximum number of lookup redirects to follow, as in the official clients.
pub(super) const REDIRECTS_MAX: usize = 20;

/// The response to one lookup request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LookupResponse {
    /// Service URL of a broker.
    pub(super) broker: String,
    /// Whether `broker` serves the topic. If not, the lookup must be repeated at that broker.
    pub(super) is_final: bool,
    /// The `authoritative` flag to send when the lookup is repeated.
    pub(super) authoritative: bool,
    /// Whether to connect through the service URL (a proxy) and name the broker in CONNECT.
    pub(super) through_proxy: bool,
}

/// Returns the number of partitions of a topic, or 0 if it is not partitioned.
pub(super) async fn partitions(connection: &Connection, topic: &str) -> Result<u32, ClientError> {
    let ask = |request_id| {
        Command::PartitionMetadata(Box::new(CommandPartitionedTopicMetadata {
            topic: topic.to_owned(),
            request_id,
            ..Default::default()
        }))
    };
    match connection.request(ask).await? {
        Command::PartitionMetadataResponse(answer)
            if answer.response() == command_partitioned_topic_metadata_response::LookupType::Failed =>
        {
            Err(ClientError::refused(answer.error() as i32, answer.message().to_owned()))
        }
        Command::PartitionMetadataResponse(answer) => Ok(answer.partitions()),
        _ => Err(ClientError::Protocol("unexpected response type for a partition metadata request".into())),
    }
}

/// Sends one lookup request for `topic`, without following redirects.
pub(super) async fn lookup(
    connection: &Connection,
    topic: &str,
    authoritative: bool,
    scheme: Scheme,
) -> Result<LookupResponse, ClientError> {
    use command_lookup_topic_response::LookupType;
    let ask = |request_id| {
        Command::LookupTopic(Box::new(CommandLookupTopic {
            topic: topic.to_owned(),
            request_id,
            authoritative: Some(authoritative),
            ..Default::default()
        }))
    };
    let Command::LookupTopicResponse(answer) = connection.request(ask).await? else {
        return Err(ClientError::Protocol("unexpected response type for a lookup request".into()));
    };
    if answer.response() == LookupType::Failed {
        return Err(ClientError::refused(answer.error() as i32, answer.message().to_owned()));
    }
    // QUIC uses the same address as TLS.
    let broker =
        if scheme == Scheme::Plain { &answer.broker_service_url } else { &answer.broker_service_url_tls };
    let unnamed = || {
        ClientError::Protocol(format!(
            "the broker of {topic} advertises no address for the scheme of the service URL"
        ))
    };
    Ok(LookupResponse {
        broker: broker.clone().ok_or_else(unnamed)?,
        is_final: answer.response() == LookupType::Connect,
        authoritative: answer.authoritative(),
        through_proxy: answer.proxy_through_service_url(),
    })
}
