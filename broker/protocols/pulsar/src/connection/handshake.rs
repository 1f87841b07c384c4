//! Handles the CONNECT handshake: extracts the client's details and credentials, and builds the CONNECTED
//! response.

use magnetar_broker_metadata::access::Login;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_common::identity::Credentials;
use magnetar_common::net::Link;
use magnetar_proto_pulsar::api;

use crate::outbound::ClientInfo;

/// The newest protocol version that this broker supports.
const PROTOCOL_VERSION: i32 = 21;

/// The server version in CONNECTED. Tools print it but do not parse it.
const SERVER_VERSION: &str = concat!("Magnetar ", env!("CARGO_PKG_VERSION"));

/// Maximum length of a client's version string in logs and statistics.
const CLIENT_VERSION_CHARS_MAX: usize = 256;

/// Number of bytes by which another broker's message may exceed the limit. It is for the headers of a dead letter.
const COPY_ALLOWANCE_BYTES: usize = 32 << 10;

/// Returns the message size limit for a client.
pub(crate) fn message_bytes_max(client: &ClientInfo, config: &BrokerConfig) -> usize {
    if client.is_broker() {
        config.largest_message_bytes() + COPY_ALLOWANCE_BYTES
    } else {
        config.max_message_bytes
    }
}

/// Extracts the client's version and features from CONNECT.
pub(crate) fn client_info(connect: &api::CommandConnect, link: &Link, now_ms: u64) -> ClientInfo {
    ClientInfo {
        version: connect.client_version.chars().take(CLIENT_VERSION_CHARS_MAX).collect(),
        protocol: connect.protocol_version().clamp(0, PROTOCOL_VERSION),
        address: link.peer.clone(),
        is_encrypted: link.is_encrypted,
        feature_flags: connect.feature_flags.unwrap_or_default(),
        connected_since_ms: now_ms,
    }
}

/// Extracts the client's credentials and original principal from CONNECT.
pub(crate) fn login(connect: &api::CommandConnect) -> Login {
    let credentials = Credentials::of_method(connect.auth_method_name(), connect.auth_data());
    Login { credentials, original: connect.original_principal.clone() }
}

/// Builds the CONNECTED response. It advertises only supported features, because clients use every feature
/// that is advertised.
pub(crate) fn connected(client: &ClientInfo, max_message_bytes: usize) -> api::CommandConnected {
    let feature_flags = api::FeatureFlags {
        supports_topic_watchers: Some(true),
        supports_get_partitioned_metadata_without_auto_creation: Some(true),
        // The Pulsar 5 client rejects a broker without this flag, even if it uses only regular topics.
        supports_scalable_topics: Some(true),
        supports_tc_metadata_discovery: Some(true),
        ..api::FeatureFlags::default()
    };
    api::CommandConnected {
        server_version: SERVER_VERSION.to_owned(),
        protocol_version: Some(client.protocol),
        max_message_size: Some(i32::try_from(max_message_bytes).unwrap_or(i32::MAX)),
        feature_flags: Some(feature_flags),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_peer_decides_the_protocol_version() {
        let connect = |version| api::CommandConnect { protocol_version: Some(version), ..Default::default() };
        let spoken = |version| client_info(&connect(version), &Link::plain("peer"), 0).protocol;
        assert_eq!((spoken(12), spoken(21), spoken(99), spoken(-1)), (12, 21, 21, 0));
    }
}
