//! Connections of the control ports: limited in number, and closed when idle.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use magnetar_common::clock::SharedClock;
use magnetar_common::net::{ADMISSION_TIME, Link, Listener, ReadHalf, Stream, WriteHalf};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::Guard;

/// Connections of one port at once: enough for scrapers, probes and a few operators. More wait to be accepted.
const CONNECTIONS_MAX: usize = 128;

/// A connection without a completed exchange for so long is closed: it is silent, sends its request byte by byte, or
/// does not take its answer. Scrapers return sooner, and the gRPC port pings its peers four times as often.
const IDLE_MAX: Duration = Duration::from_secs(120);

/// Pause after a failed accept, so that a lasting cause does not take a whole core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Takes connections for one port.
pub(super) struct Acceptor {
    listener: Box<dyn Listener>,
    clock: SharedClock,
    guard: Arc<Guard>,
    places: Arc<Semaphore>,
    opening: JoinSet<Option<Connection>>,
    cut: watch::Receiver<bool>,
}

impl Acceptor {
    /// All connections end as soon as `cut` holds true.
    pub(super) fn new(
        listener: Box<dyn Listener>,
        clock: SharedClock,
        guard: Arc<Guard>,
        cut: watch::Receiver<bool>,
    ) -> Self {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        Acceptor { listener, clock, guard, places, opening: JoinSet::new(), cut }
    }

    /// The next connection whose handshake is done. Cancel-safe.
    pub(super) async fn next(&mut self) -> Connection {
        loop {
            let accepted = async {
                let place = self.places.clone().acquire_owned().await.expect("the places are never closed");
                self.listener.accept().await.map(|stream| (stream, place))
            };
            let accepted = tokio::select! {
                accepted = accepted => accepted,
                Some(opened) = self.opening.join_next() => match opened {
                    Ok(Some(connection)) => return connection,
                    _ => continue,
                },
            };
            match accepted {
                Ok((stream, place)) => self.open(stream, place),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a control connection");
                    self.clock.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn open(&mut self, stream: Stream, place: OwnedSemaphorePermit) {
        let (guard, clock, mut cut) = (self.guard.clone(), self.clock.clone(), self.cut.clone());
        self.opening.spawn(async move {
            let mut deadline = clock.sleep(ADMISSION_TIME);
            let opened = tokio::select! {
                biased;
                opened = guard.open(stream) => opened,
                () = &mut deadline => return None,
            };
            let (stream, link) =
                opened.inspect_err(|error| tracing::debug!(%error, "open a control connection")).ok()?;
            let watched = link.clone();
            let cut = async move {
                tokio::select! {
                    // Without its port a connection is cut too.
                    _ = cut.wait_for(|cut| *cut) => {}
                    () = watched.overdue(deadline) => {}
                }
            };
            let Stream { reader, writer, .. } = stream;
            let (idle, cut) = (clock.sleep(IDLE_MAX).fuse(), cut.boxed().fuse());
            Some(Connection { link, reader, writer, clock, idle, answered: true, cut, _place: place })
        });
    }
}

/// One connection. Reads and writes fail once it was idle for too long or is cut.
pub(super) struct Connection {
    pub(super) link: Link,
    reader: ReadHalf,
    writer: WriteHalf,
    clock: SharedClock,
    idle: Fuse<BoxFuture<'static, ()>>,
    /// The last bytes were sent, so that the next ones received begin an exchange.
    answered: bool,
    cut: Fuse<BoxFuture<'static, ()>>,
    /// Frees the place at the port.
    _place: OwnedSemaphorePermit,
}

impl Connection {
    fn check_idle(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        check(&mut self.idle, io::ErrorKind::TimedOut, context)
    }

    fn check_cut(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        check(&mut self.cut, io::ErrorKind::ConnectionAborted, context)
    }
}

/// Fails with `error` once `end` is ready.
fn check(
    end: &mut Fuse<BoxFuture<'static, ()>>,
    error: io::ErrorKind,
    context: &mut Context<'_>,
) -> io::Result<()> {
    if end.is_terminated() || end.poll_unpin(context).is_ready() { Err(error.into()) } else { Ok(()) }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_cut(context)?;
        match Pin::new(&mut self.reader).poll_read(context, into) {
            Poll::Ready(result) => {
                if std::mem::take(&mut self.answered) {
                    self.idle = self.clock.sleep(IDLE_MAX).fuse();
                }
                Poll::Ready(result)
            }
            Poll::Pending => {
                self.check_idle(context)?;
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_cut(context)?;
        match Pin::new(&mut self.writer).poll_write(context, bytes) {
            Poll::Ready(result) => {
                self.answered = true;
                self.idle = self.clock.sleep(IDLE_MAX).fuse();
                Poll::Ready(result)
            }
            Poll::Pending => {
                self.check_idle(context)?;
                Poll::Pending
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_cut(context)?;
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
