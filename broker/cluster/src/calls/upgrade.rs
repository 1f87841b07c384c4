//! Opens a byte stream to a protocol on another broker, by upgrading a request to that broker's HTTP port.
//!
//! The stream thus has the TLS, the login and the connection limits of all other calls between brokers. The other
//! broker passes its end to [`HttpServices::serve_tunnel`](crate::protocol::HttpServices::serve_tunnel).

use std::io;

use axum::http::{Request, StatusCode, header};
use bytes::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use magnetar_common::net::Stream;

use super::Calls;
use super::routes::TUNNEL_PATH;
use crate::lookup::Owner;

/// Returns either end of an upgraded connection as a stream.
pub fn stream(connection: Upgraded, peer: String) -> Stream {
    let (reader, writer) = tokio::io::split(TokioIo::new(connection));
    Stream { reader: Box::new(reader), writer: Box::new(writer), peer }
}

impl Calls {
    /// Returns the other brokers whose records announce this protocol.
    pub fn other_brokers_with(&self, announcement: &str) -> Vec<Owner> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let brokers = cluster.directory().now();
        let serving = brokers.values().filter(|broker| broker.protocols.contains_key(announcement));
        serving
            .map(|broker| broker.addresses())
            .filter(|broker| broker.http_url != self.advertised.http_url)
            .collect()
    }

    /// Returns the value that a broker's record announces under this name, if the broker is registered and has one.
    pub(crate) fn announced_by(&self, broker: &Owner, announcement: &str) -> Option<String> {
        let brokers = self.cluster.as_ref()?.directory().now();
        let record = brokers.values().find(|record| record.web_service_url == broker.http_url)?;
        record.protocols.get(announcement).cloned()
    }

    /// Opens a tunnel to the protocol with this name. The caller must apply its own timeout.
    #[magnetar_common::boxed]
    pub async fn open_tunnel(&self, broker: &Owner, protocol: &'static str) -> io::Result<Stream> {
        let request = Request::post(TUNNEL_PATH)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, protocol);
        let request = request.body(Bytes::new()).map_err(io::Error::other)?;
        let response = self.peers.send(&self.peers.url(broker, TUNNEL_PATH), None, request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let status = response.status();
            return Err(io::Error::other(format!(
                "it responded with {status}; {protocol} must be on at every broker"
            )));
        }
        let connection = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
        Ok(stream(connection, broker.http_url.clone()))
    }
}
