//! Parses service URLs: `pulsar://`, `pulsar+ssl://` or `pulsar+quic://`, followed by a list of `host[:port]`.
//!
//! The client parses both user input and lookup responses with it. This module does not open connections.

use std::str::FromStr;

use super::ClientError;

const SCHEMES: &str = "must begin with pulsar://, pulsar+ssl:// or pulsar+quic://";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    Plain,
    Tls,
    Quic,
}

/// A parsed service URL: its scheme and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServiceUrl {
    pub(super) scheme: Scheme,
    addresses: Vec<String>,
}

impl ServiceUrl {
    /// Returns the addresses as `host:port`. There is at least one.
    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }
}

impl FromStr for ServiceUrl {
    type Err = ClientError;

    fn from_str(url: &str) -> Result<Self, ClientError> {
        let refuse = |reason| Err(ClientError::Url { url: url.to_owned(), reason });
        let Some((scheme, rest)) = url.split_once("://") else {
            return refuse(SCHEMES);
        };
        let (scheme, default_port) = match scheme {
            "pulsar" => (Scheme::Plain, 6650),
            "pulsar+ssl" => (Scheme::Tls, 6651),
            "pulsar+quic" => (Scheme::Quic, 6651),
            _ => return refuse(SCHEMES),
        };
        let mut addresses = Vec::new();
        for authority in rest.trim_end_matches('/').split(',') {
            if authority.is_empty() || authority.contains(['/', ' ', '@']) {
                return refuse("must name a host, or several with commas between them");
            }
            // The colons inside a bracketed IPv6 address do not separate a port.
            let after_host = authority.rfind(']').map_or(authority, |end| &authority[end..]);
            addresses.push(match after_host.rsplit_once(':') {
                None => format!("{authority}:{default_port}"),
                Some((_, port)) if port.parse::<u16>().is_ok_and(|port| port != 0) => authority.to_owned(),
                Some(_) => return refuse("the port must be a number from 1 to 65535"),
            });
        }
        Ok(Self { scheme, addresses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_become_addresses_or_are_refused() {
        for (url, address) in [
            ("pulsar://localhost", Some("localhost:6650")),
            ("pulsar://10.0.0.1:7000/", Some("10.0.0.1:7000")),
            ("pulsar://[::1]", Some("[::1]:6650")),
            ("pulsar://[::1]:1", Some("[::1]:1")),
            ("pulsar://host:0", None),
            ("pulsar://host:x", None),
            ("pulsar://", None),
            ("pulsar://a:1,b", Some("a:1,b:6650")),
            ("pulsar://a:1,", None),
            ("pulsar+ssl://host", Some("host:6651")),
            ("pulsar+quic://host", Some("host:6651")),
            ("http://host", None),
            ("host:6650", None),
        ] {
            let parsed = url.parse::<ServiceUrl>().ok().map(|parsed| parsed.addresses.join(","));
            assert_eq!(parsed.as_deref(), address, "{url}");
        }
    }
}
