//! Determines the address that this machine advertises when none is configured.

use std::io;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use anyhow::Context;

/// Returns the local IP address that routes to the metadata store. Other members of the cluster can be
/// expected to reach that address. No packet is sent.
pub(crate) async fn routing_to(endpoints: Vec<String>) -> anyhow::Result<IpAddr> {
    let find = move || endpoints.iter().map(|endpoint| local_address(endpoint)).reduce(Result::or);
    let found =
        tokio::task::spawn_blocking(find).await?.context("no metadata store address is configured")?;
    found.context("cannot determine an address to advertise for this machine; set one with --advertise")
}

fn local_address(endpoint: &str) -> io::Result<IpAddr> {
    let address = endpoint.split_once("://").map_or(endpoint, |(_, address)| address);
    let mut error = io::Error::from(io::ErrorKind::NotFound);
    for remote in address.to_socket_addrs()? {
        let unspecified: IpAddr = if remote.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
        let connected = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
            socket.connect(remote)?;
            socket.local_addr()
        });
        match connected {
            Ok(local) => return Ok(local.ip()),
            Err(failed) => error = failed,
        }
    }
    Err(error)
}

/// Puts brackets around an IPv6 address so that a port can follow it. Returns other text unchanged.
pub(crate) fn bracketed(advertise: &str) -> String {
    match advertise.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => format!("[{address}]"),
        _ => advertise.to_owned(),
    }
}

/// Returns the host part of `host[:port]`.
pub(crate) fn host(advertise: &str) -> &str {
    match advertise.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => advertise,
    }
}

/// Returns `advertise` as `host:port`, appending `port` if it has none.
pub(crate) fn with_port(advertise: &str, port: u16) -> String {
    if host(advertise) == advertise { format!("{advertise}:{port}") } else { advertise.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_found_from_the_route_to_the_store() {
        assert_eq!(local_address("http://127.0.0.1:2379").unwrap(), IpAddr::from([127, 0, 0, 1]));
        assert!(local_address("http://nowhere.invalid:2379").is_err());
    }

    #[test]
    fn host_and_port_are_split_in_each_form() {
        for (advertise, expected) in [
            ("b1", "b1"),
            ("b1:3181", "b1"),
            ("10.0.0.1", "10.0.0.1"),
            ("[::1]:3181", "[::1]"),
            ("::1", "[::1]"),
        ] {
            assert_eq!(host(&bracketed(advertise)), expected);
        }
        assert_eq!((with_port("b1", 7), with_port("b1:9", 7)), ("b1:7".into(), "b1:9".into()));
        assert_eq!(with_port("[::1]", 7), "[::1]:7");
    }
}
