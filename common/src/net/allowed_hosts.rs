//! Protects the HTTP ports of a server without authentication from DNS rebinding.
//!
//! A web page can make its own name resolve to such a server, and the browser then lets the page read the responses. The
//! request still has the page's name as its `Host`, so a server accepts only the names that its operator knows.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

/// The name that allows every host.
const ANY: &str = "*";

/// The host names that an HTTP port accepts beside IP addresses and `localhost`.
#[derive(Clone, Debug, Default)]
pub struct AllowedHosts(Vec<String>);

/// The error for a request whose `Host` is not allowed.
#[derive(Debug, thiserror::Error)]
#[error(
    "this server has no authentication, so it accepts only the host names that it knows; connect to its IP address, or \
     add the name to --allowed-hosts"
)]
pub struct UnknownHost;

impl AllowedHosts {
    /// Allows more hosts. Each may have a port, which is ignored.
    pub fn with<'a>(mut self, hosts: impl IntoIterator<Item = &'a str>) -> Self {
        self.0.extend(hosts.into_iter().filter_map(name_in));
        self
    }

    /// Checks the `Host` of a request. A request without one does not come from a browser, and is accepted.
    pub fn check(&self, headers: &HeaderMap) -> Result<(), UnknownHost> {
        let Some(host) = headers.get(header::HOST) else { return Ok(()) };
        let name = host.to_str().ok().and_then(name_in).ok_or(UnknownHost)?;
        let is_allowed = name == "localhost"
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || self.0.iter().any(|allowed| allowed == ANY || *allowed == name);
        if is_allowed { Ok(()) } else { Err(UnknownHost) }
    }
}

/// Returns the host of `host[:port]`, in lower case and without a final dot.
fn name_in(address: &str) -> Option<String> {
    let authority: Authority = address.parse().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(allowed: &AllowedHosts, host: &str) -> bool {
        allowed.check(&HeaderMap::from_iter([(header::HOST, host.parse().unwrap())])).is_ok()
    }

    #[test]
    fn only_addresses_localhost_and_configured_names_are_accepted() {
        let allowed = AllowedHosts::default().with(["Broker-1:6650", "proxy.example."]);
        for host in
            ["127.0.0.1:8080", "10.1.2.3", "[::1]:80", "LOCALHOST.:1", "broker-1:8080", "proxy.example"]
        {
            assert!(accepts(&allowed, host), "{host}");
        }
        for host in [
            "page.example",
            "localhost.page.example",
            "127.0.0.1.page.example",
            "broker-1.example",
            "a b",
            "",
        ] {
            assert!(!accepts(&allowed, host), "{host}");
        }
        assert!(accepts(&allowed.with([ANY]), "page.example:8080"));
    }
}
