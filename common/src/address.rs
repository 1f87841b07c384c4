//! Parses advertised addresses, which a process publishes for clients to connect to. They are parsed when the
//! settings are read, so an invalid address is rejected at startup.
//!
//! This module never resolves a host name, because clients may resolve names that this machine cannot.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// A host in the form used in URLs: a name, an IPv4 address, or an IPv6 address in brackets. Parsing accepts
/// IPv6 addresses with or without brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host(String);

/// A host with an optional port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// The host name or IP address.
    pub host: Host,
    /// The advertised port, or `None` to advertise the port that the process listens on.
    pub port: Option<u16>,
}

/// A service URL of the form `scheme://host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceUrl {
    /// The URL scheme: `pulsar`, `pulsar+ssl`, `http` or `https`.
    pub scheme: String,
    /// The host name or IP address.
    pub host: Host,
    /// The port. It is required, because clients have no default port for these URLs.
    pub port: u16,
}

/// The error for an advertised address that clients could not connect to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not an address that clients can connect to: {advice}")]
pub struct InvalidAddress {
    text: String,
    advice: &'static str,
}

const EXPECTED_HOST: &str = "use a host name or IP address such as broker-1.example.org, 10.0.0.7 or ::1";
const EXPECTED_HOST_ONLY: &str = "use only the host, without a scheme or port";
const UNSPECIFIED: &str =
    "a wildcard address matches every interface; use a specific address that other machines can reach";
const EXPECTED_URL: &str = "use scheme://host:port, where the scheme is pulsar, pulsar+ssl, http or https";

fn invalid(text: &str, advice: &'static str) -> InvalidAddress {
    InvalidAddress { text: text.to_owned(), advice }
}

impl Host {
    /// Returns the host in the form used in URLs.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn of_address(text: &str, address: IpAddr) -> Result<Self, InvalidAddress> {
        match address {
            address if address.is_unspecified() => Err(invalid(text, UNSPECIFIED)),
            IpAddr::V4(address) => Ok(Self(address.to_string())),
            IpAddr::V6(address) => Ok(Self(format!("[{address}]"))),
        }
    }
}

impl FromStr for Host {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        if let Some(inside) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            let address: Ipv6Addr = inside.parse().map_err(|_| invalid(text, EXPECTED_HOST))?;
            return Self::of_address(text, address.into());
        }
        if let Ok(address) = text.parse() {
            return Self::of_address(text, address);
        }
        // DNS does not allow underscores, but container names often contain them.
        let allowed = |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
        let parts = text.strip_suffix('.').unwrap_or(text).split('.');
        let is_name = text.len() <= NAME_BYTES_MAX
            && text.chars().all(allowed)
            && parts.clone().all(|part| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-'))
            // A name that consists only of digits and dots is a malformed IPv4 address.
            && !parts.clone().all(|part| part.chars().all(|character| character.is_ascii_digit()));
        match is_name {
            true => Ok(Self(text.to_owned())),
            false if text.contains(':') || text.contains('/') => Err(invalid(text, EXPECTED_HOST_ONLY)),
            false => Err(invalid(text, EXPECTED_HOST)),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl FromStr for HostPort {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let alone = text.parse();
        let split = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        match (alone, split) {
            (Ok(host), _) => Ok(Self { host, port: None }),
            (Err(_), Some((host, port))) if port > 0 => {
                Ok(Self { host: host.parse::<Host>()?, port: Some(port) })
            }
            (Err(error), _) => Err(error),
        }
    }
}

impl FromStr for ServiceUrl {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let wrong = || invalid(text, EXPECTED_URL);
        let (scheme, rest) = text.split_once("://").ok_or_else(wrong)?;
        if !["pulsar", "pulsar+ssl", "http", "https"].contains(&scheme) {
            return Err(wrong());
        }
        let HostPort { host, port } = rest.strip_suffix('/').unwrap_or(rest).parse()?;
        Ok(Self { scheme: scheme.to_owned(), host, port: port.ok_or_else(wrong)? })
    }
}

impl fmt::Display for ServiceUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}:{}", self.scheme, self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_host_is_normalized_for_urls() {
        for (text, expected) in [
            ("broker-1.example.org", "broker-1.example.org"),
            ("my_compose_broker", "my_compose_broker"),
            ("10.0.0.7", "10.0.0.7"),
            ("::1", "[::1]"),
            ("[::1]", "[::1]"),
            ("2001:DB8:0:0::7", "[2001:db8::7]"),
        ] {
            assert_eq!(text.parse::<Host>().map(|host| host.to_string()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_unusable_address_is_rejected_with_advice() {
        for (text, advice) in [
            ("", EXPECTED_HOST),
            ("broker 1", EXPECTED_HOST),
            ("a..b", EXPECTED_HOST),
            ("10.0.0.700", EXPECTED_HOST),
            ("[broker]", EXPECTED_HOST),
            ("broker:6650", EXPECTED_HOST_ONLY),
            ("pulsar://broker", EXPECTED_HOST_ONLY),
            ("fe80::1%eth0", EXPECTED_HOST_ONLY),
            ("0.0.0.0", UNSPECIFIED),
            ("::", UNSPECIFIED),
        ] {
            assert_eq!(text.parse::<Host>(), Err(invalid(text, advice)), "{text}");
        }
    }

    #[test]
    fn a_port_is_distinguished_from_the_end_of_an_ipv6_address() {
        for (text, host, port) in [
            ("b1", "b1", None),
            ("b1:3181", "b1", Some(3181)),
            ("::1", "[::1]", None),
            ("[::1]:3181", "[::1]", Some(3181)),
        ] {
            let expected = HostPort { host: Host(host.into()), port };
            assert_eq!(text.parse(), Ok(expected));
        }
        assert!("b1:0".parse::<HostPort>().is_err() && "b1:x".parse::<HostPort>().is_err());
    }

    #[test]
    fn a_service_url_has_a_known_scheme_and_a_port() {
        for (text, expected) in
            [("pulsar://h:1", "pulsar://h:1"), ("https://[::1]:443/", "https://[::1]:443")]
        {
            assert_eq!(text.parse::<ServiceUrl>().map(|url| url.to_string()).as_deref(), Ok(expected));
        }
        for text in ["h:1", "ftp://h:1", "pulsar://h", "pulsar://h:1/x", "pulsar://:1", "pulsar://a b:1"] {
            assert!(text.parse::<ServiceUrl>().is_err(), "{text}");
        }
    }
}
