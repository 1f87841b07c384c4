//! TCP connections between simulated hosts.
//!
//! A connection delivers its bytes in order or fails. The network can delay bytes, split them between reads, and
//! discard those in flight when a connection is reset.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_common::net::{BindError, Listener, Network, Stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use super::time::Sleep;
use super::{Host, World, now, sleep_until};

/// The bytes that a connection buffers in one direction before its writer waits.
const WINDOW_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Sockets {
    listeners: BTreeMap<SocketAddr, (Arc<Host>, mpsc::UnboundedSender<Stream>)>,
    pipes: Vec<Weak<Pipe>>,
    connections: u64,
}

/// One host's access to the network.
pub(super) struct Interface {
    pub(super) world: Arc<World>,
    pub(super) host: Arc<Host>,
}

impl Network for Interface {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let world = &self.world;
            let target: SocketAddr = address.parse().map_err(io::Error::other)?;
            sleep_until(world.arrival(self.host.address, target.ip())).await;
            sleep_until(world.arrival(target.ip(), self.host.address)).await;

            let mut sockets = world.sockets.lock();
            let listener = sockets.listeners.get(&target).filter(|(_, queue)| !queue.is_closed());
            let (server, queue) = listener.cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
            let requests = Pipe::new(world, &self.host, &server);
            let responses = Pipe::new(world, &server, &self.host);
            sockets.pipes.extend([&requests, &responses].map(Arc::downgrade));
            sockets.connections += 1;
            let source = SocketAddr::new(self.host.address, (20_000 + sockets.connections % 40_000) as u16);
            drop(sockets);
            drop(queue.send(stream(&requests, &responses, source)));
            Ok(stream(&responses, &requests, target))
        })
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        let (queue, accepted) = mpsc::unbounded_channel();
        self.world.sockets.lock().listeners.insert(address, (Arc::clone(&self.host), queue));
        Box::pin(
            async move { Ok(Box::new(Port { address, accepted: accepted.into() }) as Box<dyn Listener>) },
        )
    }
}

impl World {
    /// Resets every connection between two hosts. Bytes in flight are lost.
    pub(crate) fn reset_connections(&self, one: &Host, other: &Host) {
        let mut sockets = self.sockets.lock();
        sockets.pipes.retain(|pipe| pipe.strong_count() > 0);
        let pipes: Vec<_> = sockets.pipes.iter().filter_map(Weak::upgrade).collect();
        drop(sockets);
        for pipe in pipes {
            let ends = (pipe.from.address, pipe.to.address);
            if ends == (one.address, other.address) || ends == (other.address, one.address) {
                let mut state = pipe.state.lock();
                state.is_reset = true;
                state.wake();
            }
        }
    }
}

struct Port {
    address: SocketAddr,
    accepted: tokio::sync::Mutex<mpsc::UnboundedReceiver<Stream>>,
}

impl Listener for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { self.accepted.lock().await.recv().await.ok_or(io::ErrorKind::AddrInUse.into()) })
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

/// One direction of a connection.
struct Pipe {
    world: Arc<World>,
    from: Arc<Host>,
    to: Arc<Host>,
    state: Mutex<PipeState>,
}

#[derive(Default)]
struct PipeState {
    /// Unread packets with their arrival times. An empty packet ends the stream.
    packets: VecDeque<(Duration, Bytes)>,
    unread_bytes: usize,
    is_reset: bool,
    /// The time from which the writer knows that the reader has closed its end.
    rejects_from: Option<Duration>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl PipeState {
    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

impl Pipe {
    fn new(world: &Arc<World>, from: &Arc<Host>, to: &Arc<Host>) -> Arc<Self> {
        let from = Arc::clone(from);
        let to = Arc::clone(to);
        Arc::new(Self { world: Arc::clone(world), from, to, state: Mutex::default() })
    }

    fn send(&self, state: &mut PipeState, packet: Bytes) {
        tracing::trace!(target: "network", "{} to {}: {packet:?}", self.from.name, self.to.name);
        self.world.trace((self.from.address, self.to.address, &packet));
        let arrival = self.world.arrival(self.from.address, self.to.address);
        state.unread_bytes += packet.len();
        state.packets.push_back((arrival.max(*self.from.powered_off_until.lock()), packet));
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }
}

fn stream(incoming: &Arc<Pipe>, outgoing: &Arc<Pipe>, peer: SocketAddr) -> Stream {
    Stream {
        reader: Box::new(Reader { pipe: Arc::clone(incoming), timer: None }),
        writer: Box::new(Writer { pipe: Arc::clone(outgoing), timer: None }),
        peer: peer.to_string(),
    }
}

struct Reader {
    pipe: Arc<Pipe>,
    timer: Option<Sleep>,
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { pipe, timer } = self.get_mut();
        let mut state = pipe.state.lock();
        if state.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        state.reader = Some(context.waker().clone());
        let Some((arrival, _)) = state.packets.front() else { return Poll::Pending };
        ready!(timer.insert(sleep_until(*arrival)).poll_unpin(context));

        // Most reads return everything that has arrived, and some end in the middle of a frame.
        let dice = &pipe.world.dice;
        let limit = if dice.percent(5) { 1 + dice.index(64) } else { usize::MAX };
        let mut capacity = buffer.remaining().min(limit);
        while let Some((arrival, packet)) = state.packets.front_mut()
            && *arrival <= now()
            && !packet.is_empty()
            && capacity > 0
        {
            let part = packet.split_to(capacity.min(packet.len()));
            if packet.is_empty() {
                state.packets.pop_front();
            }
            buffer.put_slice(&part);
            capacity -= part.len();
            state.unread_bytes -= part.len();
        }
        state.reader = None;
        state.wake();
        pipe.to.received.notify_one();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let pipe = &self.pipe;
        let arrival = pipe.world.arrival(pipe.to.address, pipe.from.address);
        let mut state = pipe.state.lock();
        state.rejects_from = Some(arrival.max(*pipe.to.powered_off_until.lock()));
        state.wake();
    }
}

struct Writer {
    pipe: Arc<Pipe>,
    timer: Option<Sleep>,
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { pipe, timer } = self.get_mut();
        let mut state = pipe.state.lock();
        let is_rejected = |time| timer.insert(sleep_until(time)).poll_unpin(context).is_ready();
        if state.is_reset || state.rejects_from.is_some_and(is_rejected) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let capacity = WINDOW_BYTES - state.unread_bytes;
        if capacity == 0 {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let mut packet = Vec::new();
        for slice in slices {
            packet.extend_from_slice(&slice[..slice.len().min(capacity - packet.len())]);
        }
        let written = packet.len();
        if written > 0 {
            pipe.send(&mut state, packet.into());
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.send(&mut self.pipe.state.lock(), Bytes::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.pipe.send(&mut self.pipe.state.lock(), Bytes::new());
    }
}
