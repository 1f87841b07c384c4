//! Serves one client connection: receives requests, applies them to the engine in batches, and sends the
//! responses.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::{Buffers, Stream, WriteHalf, vectored};
use magnetar_common::runtime::chained;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

use super::batch::Batch;
use super::handshake::{OpenConnection, open};
use super::outbound::{Outbound, PendingWrite};
use super::receiver::{ConnectionError, Receiver, STALL_TIMEOUT};
use super::{Peer, Shared, wait_until};

/// Serves a connection until the peer closes it, the peer violates the protocol or a limit, or the server
/// shuts down.
pub(super) async fn serve(shared: Arc<Shared>, stream: Stream, buffers: Option<Buffers>) {
    let peer = Arc::new(Peer::new(stream.peer.clone()));
    peer.outbound.set_attachments(buffers.as_ref().and_then(Buffers::attachments));
    let mut closing = shared.closing.subscribe();
    // `tasks` holds the writer task and the read queue task. Both are aborted when this function returns.
    let mut tasks = JoinSet::new();
    let reason = tokio::select! {
        biased;
        () = wait_until(&mut closing, |closing| *closing) => Ok(()),
        result = read(&shared, &peer, stream, buffers, &mut tasks) => result,
    };
    match reason {
        Ok(()) => {}
        Err(reason @ ConnectionError::TlsRequired) => {
            if let Some(connections) = shared.plaintext_rejections.count(shared.clock.now()) {
                tracing::warn!(
                    peer = %peer.name,
                    connections,
                    %reason,
                    "closed plaintext connections because this bookie requires TLS"
                );
            }
        }
        Err(reason) => {
            tracing::warn!(peer = %peer.name, %reason, "closing a client connection after an error")
        }
    }
    peer.outbound.close();
    peer.reads.close();
    peer.long_polls.close().await;
    tokio::select! {
        biased;
        () = async { while tasks.join_next().await.is_some() {} } => {}
        // A peer that does not read its responses must not delay the server's shutdown.
        () = wait_until(&mut closing, |closing| *closing) => {}
    }
    // Close the socket explicitly, because pending journal tokens may keep `peer` alive after the connection
    // ends.
    drop(peer.outbound.take_writer());
}

async fn read(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    stream: Stream,
    buffers: Option<Buffers>,
    tasks: &mut JoinSet<()>,
) -> Result<(), ConnectionError> {
    let Some(OpenConnection { mut receiver, writer, plain, first }) = open(shared, stream, buffers).await?
    else {
        return Ok(());
    };
    peer.outbound.open(writer, plain);
    tasks.spawn(chained(write(peer.clone(), shared.clock.clone())));
    tasks.spawn(peer.reads.clone().run(shared.clone(), peer.outbound.clone()));
    let mut batch = Batch::new(shared.clone(), peer.clone());
    if let Some(first) = first {
        batch.push(first);
    }
    loop {
        apply_received(&mut receiver, &mut batch).await?;
        peer.outbound.not_overloaded().await;
        peer.reads.not_full(&peer.outbound).await;
        if !receiver.receive(shared).await? {
            return Ok(());
        }
    }
}

/// Applies all fully received requests, one engine turn per batch.
async fn apply_received(receiver: &mut Receiver, batch: &mut Batch) -> Result<(), ConnectionError> {
    loop {
        let end = match receiver.next() {
            Ok(Some(request)) => {
                batch.push(request);
                if !batch.is_full() {
                    continue;
                }
                None
            }
            Ok(None) => Some(Ok(())),
            Err(error) => Some(Err(error.into())),
        };
        // Requests that arrived before a malformed frame are still applied.
        if batch.apply().await {
            receiver.done();
        }
        if let Some(end) = end {
            return end;
        }
    }
}

/// Writes the queued responses to the socket, sending everything that is queued in one vectored write.
async fn write(peer: Arc<Peer>, clock: SharedClock) {
    while let Some(PendingWrite { chunks, ticket, mut writer }) = peer.outbound.take().await {
        let sent = send(&mut writer, &chunks, &peer.outbound, &clock).await;
        drop(ticket);
        peer.outbound.written(writer);
        if let Err(error) = sent {
            if error.kind() == io::ErrorKind::TimedOut {
                tracing::warn!(
                    peer = %peer.name,
                    reason = %error,
                    "closing a client connection after a write timeout"
                );
            }
            // Other errors are not logged here, because the reading side also sees the connection end and
            // reports it.
            break;
        }
    }
    peer.outbound.close();
    peer.reads.close();
    if let Some(mut writer) = peer.outbound.take_writer() {
        let _ = writer.shutdown().await;
    }
}

async fn send(
    writer: &mut WriteHalf,
    chunks: &VecDeque<Bytes>,
    outbound: &Outbound,
    clock: &SharedClock,
) -> io::Result<()> {
    let mut slices: Vec<_> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
    let mut unwritten = &mut slices[..];
    while !unwritten.is_empty() {
        let mut write = pin!(vectored::write_some(writer, &mut unwritten));
        let written = match write.as_mut().now_or_never() {
            Some(written) => written?,
            // The timeout timer is created only if the socket's send buffer is full.
            None => tokio::select! {
                biased;
                written = write => written?,
                () = clock.sleep(STALL_TIMEOUT) => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the client is not reading its responses"));
                }
            },
        };
        outbound.sent(written);
    }
    // Flush, because the TLS layer may still buffer some of the data.
    writer.flush().await
}
