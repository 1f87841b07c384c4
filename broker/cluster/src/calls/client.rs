//! Runs the end of a tunnel at the broker that makes the calls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_broker_metadata::cancellation::{spawn_until, within};
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Stream;
use magnetar_common::shutdown::Signal;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::wire::Wire;
use super::{Contract, Encoding, Packet};
use crate::calls::Calls;
use crate::lookup::Owner;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the notifications that wait for one tunnel. Further ones are dropped.
const NOTIFICATION_BYTES_MAX: usize = 16 << 20;

/// The end of a tunnel, as its open calls and links see it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Broken {
    pub reason: String,
    /// Whether the other broker may have received the request.
    pub was_sent: bool,
    /// Whether nothing listens at the broker's address. Its process has then ended, and is not only paused or cut off.
    pub is_refused: bool,
}

impl Broken {
    fn just_now(was_sent: bool) -> Broken {
        Broken {
            reason: "the connection to the other broker has just ended".into(),
            was_sent,
            is_refused: false,
        }
    }
}

type EventHandler<C> = Box<dyn Fn(Result<<C as Contract>::Event, Broken>) + Send>;

/// The part of a request that stays on this broker.
enum Recipient<C: Contract> {
    Call(oneshot::Sender<Result<C::Event, Broken>>),
    Link(EventHandler<C>),
    Notification(Ticket),
}

impl<C: Contract> Recipient<C> {
    fn fail(self, broken: Broken) {
        match self {
            Recipient::Call(answer) => _ = answer.send(Err(broken)),
            Recipient::Link(handler) => handler(Err(broken)),
            Recipient::Notification(_) => {}
        }
    }
}

type Outgoing<C> = (Packet<C>, Option<Recipient<C>>);

/// The open tunnels of one protocol, by the HTTP URL of the other broker.
pub struct Tunnels<C: Contract>(Mutex<BTreeMap<String, Tunnel<C>>>);

impl<C: Contract> Default for Tunnels<C> {
    fn default() -> Self {
        Tunnels(Mutex::default())
    }
}

impl<C: Contract> Tunnels<C> {
    /// Returns the tunnel to a broker. A new one connects in the background, and ends when `stop` is triggered.
    pub fn to(&self, calls: &Arc<Calls>, stop: &Signal, broker: &Owner) -> Tunnel<C> {
        let mut tunnels = self.0.lock();
        if let Some(tunnel) = tunnels.get(&broker.http_url).filter(|tunnel| tunnel.is_open()) {
            return tunnel.clone();
        }
        tunnels.retain(|_, tunnel| tunnel.is_open());
        let layout = calls.announced_by(broker, C::ANNOUNCEMENT);
        let encoding = if layout == Some(C::LAYOUT.to_string()) { Encoding::Binary } else { Encoding::Json };
        let connect = {
            let calls = Arc::clone(calls);
            let broker = broker.clone();
            async move { calls.open_tunnel(&broker, C::NAME).await }
        };
        let (tunnel, task) =
            Tunnel::new(broker.http_url.clone(), encoding, Arc::clone(&calls.clock), connect);
        spawn_until(stop, task);
        tunnels.insert(broker.http_url.clone(), tunnel.clone());
        tunnel
    }
}

/// A handle to the tunnel to one broker.
pub struct Tunnel<C: Contract>(Arc<Shared<C>>);

struct Shared<C: Contract> {
    /// The limits of the protocol's clients and `notifications` bound this channel.
    outgoing: mpsc::UnboundedSender<Outgoing<C>>,
    next_number: AtomicU64,
    notifications: ByteBudget,
}

impl<C: Contract> Clone for Tunnel<C> {
    fn clone(&self) -> Self {
        Tunnel(Arc::clone(&self.0))
    }
}

impl<C: Contract> Tunnel<C> {
    /// Returns a tunnel, and the task that runs it until it breaks.
    pub(super) fn new(
        peer: String,
        encoding: Encoding,
        clock: SharedClock,
        connect: impl Future<Output = io::Result<Stream>>,
    ) -> (Self, impl Future<Output = ()>) {
        let (outgoing, queued) = mpsc::unbounded_channel();
        let notifications = ByteBudget::new(NOTIFICATION_BYTES_MAX);
        let tunnel = Tunnel(Arc::new(Shared { outgoing, next_number: AtomicU64::new(0), notifications }));
        let mut task = Task { queued, encoding, waiting: BTreeMap::new(), unwritten: Vec::new() };
        let run = async move {
            let Err(error) = task.exchange(&clock, connect).await;
            tracing::debug!(peer, protocol = C::NAME, %error, "a tunnel has ended; its callers look their topics up again");
            let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
            task.fail_all(format!("could not reach broker {peer}: {error}"), is_refused);
        };
        (tunnel, run)
    }

    fn is_open(&self) -> bool {
        !self.0.outgoing.is_closed()
    }

    fn request(&self, request: C::Request, recipient: Recipient<C>) -> u64 {
        let number = self.0.next_number.fetch_add(1, Ordering::Relaxed);
        let outgoing = (Packet::Request(number, request), Some(recipient));
        if let Err(mpsc::error::SendError((_, Some(recipient)))) = self.0.outgoing.send(outgoing) {
            recipient.fail(Broken::just_now(false));
        }
        number
    }

    /// Sends a request at once, and returns its answer. Dropping the future cancels the call at the other broker.
    pub fn call(&self, request: C::Request) -> impl Future<Output = Result<C::Event, Broken>> + use<C> {
        let (sender, answer) = oneshot::channel();
        let number = self.request(request, Recipient::Call(sender));
        let mut link = RemoteLink { tunnel: self.clone(), number, is_open: true };
        async move {
            let answer = answer.await;
            link.forget();
            answer.unwrap_or_else(|_| Err(Broken::just_now(true)))
        }
    }

    /// Opens a link. The tunnel's task passes each event to `handler`, which must not block. An error is the last event.
    pub fn open_link(
        &self,
        request: C::Request,
        handler: impl Fn(Result<C::Event, Broken>) + Send + 'static,
    ) -> RemoteLink<C> {
        let number = self.request(request, Recipient::Link(Box::new(handler)));
        RemoteLink { tunnel: self.clone(), number, is_open: true }
    }

    /// Sends a request that takes `bytes` of memory and gets no answer. It is dropped if too many wait.
    pub fn notify(&self, request: C::Request, bytes: usize) {
        if let Some(ticket) = self.0.notifications.try_acquire(bytes) {
            self.request(request, Recipient::Notification(ticket));
        }
    }
}

/// The caller's end of a link. Dropping it closes the link.
pub struct RemoteLink<C: Contract> {
    tunnel: Tunnel<C>,
    number: u64,
    is_open: bool,
}

impl<C: Contract> RemoteLink<C> {
    /// Sends a command. If the tunnel has broken, the link's handler has been told.
    pub fn send(&self, command: C::Command) {
        let _ = self.tunnel.0.outgoing.send((Packet::Command(self.number, command), None));
    }

    fn forget(&mut self) {
        self.is_open = false;
    }
}

impl<C: Contract> Drop for RemoteLink<C> {
    fn drop(&mut self) {
        if self.is_open {
            let _ = self.tunnel.0.outgoing.send((Packet::Close(self.number), None));
        }
    }
}

struct Task<C: Contract> {
    queued: mpsc::UnboundedReceiver<Outgoing<C>>,
    encoding: Encoding,
    waiting: BTreeMap<u64, Recipient<C>>,
    /// The tickets of the notifications that are in the output.
    unwritten: Vec<Ticket>,
}

impl<C: Contract> Task<C> {
    async fn exchange(
        &mut self,
        clock: &SharedClock,
        connect: impl Future<Output = io::Result<Stream>>,
    ) -> io::Result<Infallible> {
        let stream = within(clock, CONNECT_TIMEOUT, connect).await.ok_or(io::ErrorKind::TimedOut)??;
        let mut wire = Wire::new(stream, clock);
        loop {
            if wire.is_drained() {
                self.unwritten.clear();
            }
            tokio::select! {
                biased;
                Some(first) = self.queued.recv() => {
                    self.send(first, &mut wire);
                    while let Ok(next) = self.queued.try_recv() {
                        self.send(next, &mut wire);
                    }
                    wire.exchange_now()?;
                }
                exchanged = wire.exchange() => exchanged?,
            }
            while let Some(parts) = wire.receive()? {
                if let (Packet::Event(number, event), _) = Packet::<C>::decode(&parts)? {
                    self.on_event(number, event);
                }
            }
        }
    }

    fn send(&mut self, (packet, recipient): Outgoing<C>, wire: &mut Wire) {
        match (&packet, recipient) {
            (_, Some(Recipient::Notification(ticket))) => self.unwritten.push(ticket),
            (Packet::Request(number, _), Some(recipient)) => _ = self.waiting.insert(*number, recipient),
            (Packet::Close(number), _) => _ = self.waiting.remove(number),
            _ => {}
        }
        wire.send(packet.encode(self.encoding));
    }

    fn on_event(&mut self, number: u64, event: C::Event) {
        if let Some(Recipient::Link(handler)) = self.waiting.get(&number) {
            handler(Ok(event));
        } else if let Some(Recipient::Call(answer)) = self.waiting.remove(&number) {
            let _ = answer.send(Ok(event));
        }
    }

    fn fail_all(mut self, reason: String, is_refused: bool) {
        self.queued.close();
        for recipient in self.waiting.into_values() {
            recipient.fail(Broken { reason: reason.clone(), was_sent: true, is_refused });
        }
        while let Ok((_, recipient)) = self.queued.try_recv() {
            if let Some(recipient) = recipient {
                recipient.fail(Broken { reason: reason.clone(), was_sent: false, is_refused });
            }
        }
    }
}
