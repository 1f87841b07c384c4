//! Opens a byte stream to a protocol on another broker, by upgrading a request to that broker's HTTP port.
//!
//! The stream thus has the TLS, the login and the connection limits of all other calls between brokers. The other
//! broker passes its end to [`HttpServices::serve_tunnel`](crate::protocol::HttpServices::serve_tunnel).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, StatusCode, header};
use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Stream;

use super::BrokerService;
use crate::namespace::Owner;
use crate::session::Socket;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals without a byte after which the other broker counts as gone.
const SILENT_INTERVALS_MAX: u32 = 6;
/// Maximum size of a packet. The largest message of any protocol fits.
const PACKET_BYTES_MAX: usize = 256 << 20;

/// The path of the request. Its `Upgrade` header names the protocol.
pub const PATH: &str = "/admin/v2/broker-stats/tunnel";

/// Returns either end of an upgraded connection as a stream.
pub fn stream(connection: Upgraded, peer: String) -> Stream {
    let (reader, writer) = tokio::io::split(TokioIo::new(connection));
    Stream { reader: Box::new(reader), writer: Box::new(writer), peer }
}

impl BrokerService {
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

    /// Opens a tunnel to the protocol with this name. The caller must apply its own timeout.
    #[magnetar_common::boxed]
    pub async fn open_tunnel(&self, broker: &Owner, protocol: &'static str) -> io::Result<Stream> {
        let request =
            Request::post(PATH).header(header::CONNECTION, "upgrade").header(header::UPGRADE, protocol);
        let request = request.body(Bytes::new()).map_err(io::Error::other)?;
        let response = self.peers.send(&self.peers.url(broker, PATH), None, request).await?;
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

/// Frames the packets of a tunnel, and notices when the other broker has gone silent.
///
/// A packet is a count of parts as one byte, their sizes as four bytes each, and the parts. A packet without parts is a ping.
pub struct Wire {
    socket: Socket,
    clock: SharedClock,
    tick: BoxFuture<'static, ()>,
    silent_intervals: u32,
}

impl Wire {
    pub fn new(stream: Stream, clock: &SharedClock) -> Wire {
        Wire {
            socket: Socket::new(stream),
            clock: Arc::clone(clock),
            tick: clock.sleep(PING_INTERVAL),
            silent_intervals: 0,
        }
    }

    pub fn is_drained(&self) -> bool {
        self.socket.unsent_bytes() == 0
    }

    pub fn send(&mut self, parts: Vec<Bytes>) {
        self.socket.tail.put_u8(u8::try_from(parts.len()).expect("a packet has few parts"));
        parts.iter().for_each(|part| self.socket.tail.put_u32(part.len() as u32));
        parts.into_iter().for_each(|part| self.socket.put_payload(part));
    }

    /// Returns the parts of the next packet that has arrived in full.
    pub fn receive(&mut self) -> io::Result<Option<Vec<Bytes>>> {
        let input = &mut self.socket.input;
        input.advance(input.iter().take_while(|count| **count == 0).count());
        let Some(sizes) = input.first().and_then(|count| input.get(1..=4 * usize::from(*count))) else {
            return Ok(None);
        };
        let sizes = Vec::from_iter(sizes.chunks(4).map(|mut size| size.get_u32() as usize));
        let head_bytes = 1 + 4 * sizes.len();
        let bytes = head_bytes + sizes.iter().sum::<usize>();
        if bytes > PACKET_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a packet is too large"));
        }
        if input.len() < bytes {
            input.reserve(bytes - input.len());
            return Ok(None);
        }
        input.advance(head_bytes);
        Ok(Some(sizes.into_iter().map(|size| input.split_to(size).freeze()).collect()))
    }

    /// Writes and reads until there is progress. Cancel-safe.
    pub async fn exchange(&mut self) -> io::Result<()> {
        tokio::select! {
            biased;
            () = &mut self.tick => {}
            exchanged = self.socket.exchange(true) => return exchanged,
        }
        self.tick = self.clock.sleep(PING_INTERVAL);
        self.silent_intervals =
            if std::mem::take(&mut self.socket.has_read) { 0 } else { self.silent_intervals + 1 };
        if self.silent_intervals >= SILENT_INTERVALS_MAX {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if self.is_drained() {
            self.send(Vec::new());
        }
        Ok(())
    }

    /// Writes and reads what it can without waiting.
    pub fn exchange_now(&mut self) -> io::Result<()> {
        self.exchange().now_or_never().unwrap_or(Ok(()))
    }
}
