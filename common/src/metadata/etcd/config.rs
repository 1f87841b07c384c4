//! Defines the settings of the etcd client, and parses metadata store URLs.

use std::path::PathBuf;
use std::time::Duration;

use crate::net::tls::{TlsClientConfig, TlsError, TlsIdentity};

/// The URL prefix for a plain list of `host:port` members.
const PLAIN_PREFIX: &str = "etcd://";
/// Pulsar's URL prefix, which is followed by full `http(s)://` endpoints.
const PULSAR_PREFIX: &str = "etcd:";
/// The additional prefix that Pulsar uses in the metadata URL for BookKeeper.
const BOOKKEEPER_PREFIX: &str = "metadata-store:";
/// The default client port of etcd.
const DEFAULT_PORT: u16 = 2379;

/// The settings for connecting to an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdConfig {
    /// The members as `http://host:port` or `https://host:port`. At least one is required. Requests go to any
    /// member that responds.
    pub endpoints: Vec<String>,
    /// The user name and password, if etcd has authentication enabled.
    pub user: Option<EtcdUser>,
    /// Path of a file with the user's password. It is read at each login, so a changed password needs no
    /// restart. Without a file, the password in [`user`](Self::user) is used.
    pub password_file: Option<PathBuf>,
    /// The TLS settings. They are required for `https` endpoints and rejected for others.
    pub tls: Option<EtcdTls>,
    /// Total timeout of an operation, including retries, after which it fails as
    /// [`Unavailable`](crate::metadata::MetadataError::Unavailable). The default is 10 s, because a leader
    /// election in etcd takes up to 3 s.
    pub limit: Duration,
}

/// The credentials of an etcd user.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdUser {
    /// The user name.
    pub name: String,
    /// The user's password.
    pub password: String,
}

impl std::fmt::Debug for EtcdUser {
    /// Formats the user without the password, because settings end up in logs.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "EtcdUser({})", self.name)
    }
}

/// The PEM-encoded certificates and key for TLS connections to etcd.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdTls {
    /// The CA certificates that are trusted to sign etcd's certificate, and their revocation lists.
    pub authority: Vec<u8>,
    /// The client certificate and its private key, if etcd requires client certificates.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl EtcdTls {
    /// Reads the TLS files, with the same validation as for all other TLS connections. Blocks on file IO.
    pub fn read(files: &TlsClientConfig) -> Result<Self, TlsError> {
        let identity = files.identity.as_ref().map(TlsIdentity::chain_and_key_pem).transpose()?;
        Ok(Self { authority: files.authorities_pem()?, identity })
    }
}

impl std::fmt::Debug for EtcdTls {
    /// Formats the settings without the private key.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("EtcdTls").field("identity", &self.identity.is_some()).finish_non_exhaustive()
    }
}

/// The error for an invalid etcd URL. The message is one line and shows the expected form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{url}' is not a valid etcd URL: {reason}; use etcd://host:2379[,host:2379...], or with TLS \
     etcd:https://host:2379[,https://host:2379...]"
)]
pub struct EtcdUrlError {
    url: String,
    reason: String,
}

impl EtcdConfig {
    /// Creates a configuration with these members and default values for all other settings.
    pub fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints, user: None, password_file: None, tls: None, limit: Duration::from_secs(10) }
    }

    /// Parses `etcd://host:port,…` or Pulsar's `etcd:http://host:port,…`. Also accepts the prefix
    /// `metadata-store:`, and `;` between members. The default port is 2379.
    pub fn parse(url: &str) -> Result<Self, EtcdUrlError> {
        if let Some((_credentials, members)) = url.rsplit_once('@') {
            let reason = "it must not contain a user or a password".to_owned();
            return Err(EtcdUrlError { url: format!("...@{members}"), reason });
        }
        let refused = |reason: &str| EtcdUrlError { url: url.to_owned(), reason: reason.to_owned() };
        let rest = url.strip_prefix(BOOKKEEPER_PREFIX).unwrap_or(url);
        let plain = rest.strip_prefix(PLAIN_PREFIX);
        let list = plain
            .or_else(|| rest.strip_prefix(PULSAR_PREFIX))
            .ok_or_else(|| refused("the scheme must be etcd:"))?;
        let members = list.split([',', ';']);
        let endpoints = members.map(|member| endpoint(member, plain.is_some()));
        let endpoints: Result<Vec<_>, _> = endpoints.collect();
        endpoints.map(Self::new).map_err(|reason| refused(&reason))
    }
}

/// Normalises one member to a full `http(s)://host:port` URL.
fn endpoint(member: &str, plain: bool) -> Result<String, String> {
    let (scheme, address) = match member.split_once("://") {
        Some((scheme @ ("http" | "https"), address)) => (scheme, address),
        None if plain => ("http", member),
        _ => return Err(format!("'{member}' must begin with http:// or https://")),
    };
    let address = address.trim_end_matches('/');
    // In a bracketed IPv6 address, a port follows the closing bracket. Any other address has at most one
    // colon.
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => {
            (host, port.parse().map_err(|_| format!("'{port}' is not a valid port"))?)
        }
        _ => (address, DEFAULT_PORT),
    };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() || host.contains(['/', '?', '#', ' ']) || (host.contains(':') && !bracketed) {
        return Err(format!("'{member}' is not of the form host:port"));
    }
    Ok(format!("{scheme}://{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(url: &str) -> Vec<String> {
        EtcdConfig::parse(url).expect(url).endpoints
    }

    #[test]
    fn both_forms_of_the_url_name_the_same_members() {
        let two = ["http://h1:2379", "http://h2:2380"];
        assert_eq!(endpoints("etcd://h1:2379,h2:2380"), two);
        assert_eq!(endpoints("etcd://h1,h2:2380/"), two);
        assert_eq!(endpoints("etcd:http://h1:2379,http://h2:2380"), two);
        assert_eq!(endpoints("metadata-store:etcd:http://h1:2379;http://h2:2380"), two);
        assert_eq!(endpoints("etcd:https://h1"), ["https://h1:2379"]);
        assert_eq!(endpoints("etcd://https://h1:1"), ["https://h1:1"]);
        assert_eq!(endpoints("etcd://[::1]:2379,[::2]"), ["http://[::1]:2379", "http://[::2]:2379"]);
    }

    #[test]
    fn an_invalid_url_is_rejected_with_a_one_line_error() {
        for url in [
            "",
            "zk:host:2181",
            "etcd://",
            "etcd:h1:2379",
            "etcd://h1:port",
            "etcd://h1:2379,,h2:2379",
            "etcd://user:secret@h1:2379",
            "etcd://::1:2379",
            "etcd://h1:2379/path",
            "etcd:ftp://h1:2379",
        ] {
            let error = EtcdConfig::parse(url).map(|config| config.endpoints).expect_err(url).to_string();
            assert!(error.contains("etcd://host:2379") && !error.contains('\n'), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn secrets_do_not_show_in_debug_output() {
        let user = EtcdUser { name: "root".into(), password: "hunter2".into() };
        let tls = EtcdTls { authority: Vec::new(), identity: Some((vec![1], b"hunter2".to_vec())) };
        let config = EtcdConfig { user: Some(user), tls: Some(tls), ..EtcdConfig::new(Vec::new()) };
        let text = format!("{config:?}");
        assert!(text.contains("root") && !text.contains("hunter2") && !text.contains("104"), "{text}");
    }
}
