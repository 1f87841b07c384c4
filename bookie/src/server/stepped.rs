//! Runs the server without sockets or tasks, for simulations. Each request goes through the same code as a
//! real connection, and the caller decides when to poll for the response.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use magnetar_common::clock::SharedClock;
use magnetar_proto_bookkeeper::v2::{Response, decode_response};

use super::batch::Batch;
use super::{Durable, Limits, Peer, Shared, v2};
use crate::engine::Engine;
use crate::shards::Shards;

/// Limits that are far above what a single simulated request needs.
const LIMITS: Limits = Limits { frame_bytes_max: 1 << 20, in_flight_bytes_max: 64 << 20, connections_max: 1 };

/// A server that a simulation drives one request at a time.
pub(crate) struct SteppedServer(Arc<Shared>);

/// A simulated connection that carries a single request.
pub(crate) struct Call(Arc<Peer>);

impl SteppedServer {
    pub(crate) fn new(engine: Arc<Engine<Durable>>, clock: SharedClock) -> Self {
        SteppedServer(Arc::new(Shared::new(Shards::new(vec![engine]), LIMITS, None, clock)))
    }

    pub(crate) fn engine(&self) -> &Arc<Engine<Durable>> {
        &self.0.shards.all()[0]
    }

    /// Applies the V2 request in `frame`. Returns `None` if the frame cannot be decoded. An add is rejected
    /// if the write cache is full.
    pub(crate) fn call(&self, frame: Bytes) -> Option<Call> {
        let request = v2::parse(frame).ok()?;
        let peer = Arc::new(Peer::new(String::new()));
        peer.outbound.open(Box::new(tokio::io::sink()), false);
        let mut batch = Batch::new(self.0.clone(), peer.clone());
        batch.push(request);
        batch.apply_at_once();
        Some(Call(peer))
    }

    /// Returns the response to `call`, if it is ready.
    pub(crate) fn reply(&self, call: &Call) -> Option<Response> {
        let Peer { outbound, reads, .. } = &*call.0;
        reads.run_blocking(&self.0, outbound);
        let chunks = outbound.take().now_or_never()??.chunks;
        let mut frame: Bytes = chunks.iter().flat_map(|chunk| chunk.iter().copied()).collect();
        frame.advance(size_of::<u32>());
        Some(decode_response(frame).expect("the server encodes valid responses"))
    }
}
