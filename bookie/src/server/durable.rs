//! Holds the responses that wait for a journal sync, and delivers them from the journal's thread or task.

use std::sync::Arc;

use bytes::BytesMut;

use super::Peer;
use super::read_queue::QueuedRead;
use super::tally::Tally;
use crate::metrics::Metrics;

/// The completion token of one engine turn, with the responses to send once the turn is durable; see
/// [`crate::engine::Engine`].
pub(crate) struct Durable {
    pub(super) peer: Arc<Peer>,
    /// The encoded success responses.
    pub(super) frames: BytesMut,
    /// Fencing reads. They must not get any response, not even a negative one, until the fence is durable.
    pub(super) reads: Vec<QueuedRead>,
    /// Total bytes of the turn's writes, which count towards the connection's pending bytes until they are
    /// durable.
    pub(super) pending_bytes: usize,
    pub(super) tally: Tally,
}

/// Maximum number of connections in a batch for which the journal thread writes the responses itself. With
/// more connections, waking their tasks delays the next batch less.
const WRITE_NOW_PEERS_MAX: usize = 2;

/// Delivers the responses of a durable batch, waking each connection at most once. Does not block.
pub(crate) fn complete(tokens: &mut Vec<Durable>, metrics: &Metrics) {
    let now = metrics.now();
    let mut touched: Vec<Arc<Peer>> = Vec::new();
    for token in tokens.drain(..) {
        let Durable { peer, frames, reads, pending_bytes, tally } = token;
        // Update the metrics first, so that a client that has received its response also sees it in the
        // metrics.
        tally.durable(metrics, now);
        peer.outbound.push_frames(&frames);
        peer.outbound.release_pending(pending_bytes);
        if !reads.is_empty() {
            peer.reads.push(reads);
        }
        // A linear search is enough, because a batch rarely involves more than a few connections.
        if !touched.iter().any(|other| Arc::ptr_eq(other, &peer)) {
            touched.push(peer);
        }
    }
    let few = touched.len() <= WRITE_NOW_PEERS_MAX;
    for peer in touched {
        if few { peer.outbound.write_now() } else { peer.outbound.wake() }
    }
}
