//! Sends partition metadata requests and topic lookups, which precede the creation of a producer or consumer.
//!
//! Each function uses only the connection that it is given; the caller follows redirects.

use magnetar_proto_pulsar::api::command_lookup_topic_response::LookupType;
use magnetar_proto_pulsar::api::{CommandLookupTopicResponse, command_partitioned_topic_metadata_response};
use magnetar_proto_pulsar::{Command, client};

use super::ClientError;
use super::connection::Connection;
use super::url::{Scheme, ServiceUrl};

/// Maximum number of lookup redirects to follow, as in the official clients.
pub(super) const REDIRECTS_MAX: usize = 20;

/// Returns the number of partitions of a topic, or 0 if it is not partitioned.
pub(super) async fn partitions(connection: &Connection, topic: &str) -> Result<u32, ClientError> {
    match connection.request(|request_id| client::partitions(topic, None, request_id)).await? {
        Command::PartitionMetadataResponse(answer)
            if answer.response() == command_partitioned_topic_metadata_response::LookupType::Failed =>
        {
            Err(ClientError::refused(answer.error() as i32, answer.message().to_owned()))
        }
        Command::PartitionMetadataResponse(answer) => Ok(answer.partitions()),
        _ => Err(ClientError::Protocol("unexpected response type for a partition metadata request".into())),
    }
}

/// Sends one lookup request for `topic`. Returns the `host:port` of the broker that the response names, and the response.
pub(super) async fn lookup(
    connection: &Connection,
    topic: &str,
    authoritative: bool,
    scheme: Scheme,
) -> Result<(String, CommandLookupTopicResponse), ClientError> {
    let ask = |request_id| client::lookup(topic, Some(authoritative), None, request_id);
    let Command::LookupTopicResponse(answer) = connection.request(ask).await? else {
        return Err(ClientError::Protocol("unexpected response type for a lookup request".into()));
    };
    if answer.response() == LookupType::Failed {
        return Err(ClientError::refused(answer.error() as i32, answer.message().to_owned()));
    }
    // QUIC uses the same address as TLS.
    let Some(url) = client::broker_url(&answer, scheme != Scheme::Plain) else {
        let reason = format!("the broker of {topic} advertises no address for the scheme of the service URL");
        return Err(ClientError::Protocol(reason));
    };
    Ok((url.parse::<ServiceUrl>()?.addresses()[0].clone(), answer))
}
