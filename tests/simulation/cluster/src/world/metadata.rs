//! A metadata store behind the simulated network.
//!
//! The store itself is consistent and never loses data, as etcd promises. Its requests, responses and watch events
//! are delayed like all other traffic. A request can take effect after its caller has timed out or died, and a lease
//! expires when its holder stops renewing it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use magnetar_common::metadata::{
    Lease, MemoryStore, MetadataError, MetadataStore, Op, Result, SharedMetadata, Value, Version, Watch,
    WatchEvent,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::unconstrained;

use super::traffic::{Traffic, record_bytes};
use super::{Host, World, extend, now, sleep, sleep_until, within};

/// The timeout of a request, as in the client for etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The watch events that a slow client can have unread before the store makes it resynchronize.
const EVENTS_MAX: usize = 1024;

/// A function that is called with the sender and the operations of each transaction that has been applied.
type Observer = Box<dyn Fn(IpAddr, &[Op]) + Send + Sync>;

pub(crate) struct MetadataServer {
    pub(crate) host: Arc<Host>,
    /// The stored data, which the checks read directly.
    pub(crate) store: MemoryStore,
    /// Announces the sender of each transaction that has been applied.
    pub(crate) writers: broadcast::Sender<IpAddr>,
    pub(crate) traffic: Mutex<Traffic>,
    observer: Observer,
    world: Arc<World>,
    runtime: Handle,
    /// Until this time a third of all responses are lost.
    lossy_until: Mutex<Duration>,
    /// The time until which the watches of each host get no events, although its requests are served.
    silent_until: Mutex<BTreeMap<IpAddr, Duration>>,
    /// The time until which the transactions of each host hang, and whether they take effect then.
    stalled_until: Mutex<BTreeMap<IpAddr, (Duration, bool)>>,
}

impl MetadataServer {
    /// Creates a server that runs within the calling process.
    pub(crate) fn new(
        world: &Arc<World>,
        host: Arc<Host>,
        observer: impl Fn(IpAddr, &[Op]) + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            host,
            store: MemoryStore::new(),
            writers: broadcast::Sender::new(EVENTS_MAX),
            traffic: Mutex::default(),
            observer: Box::new(observer),
            world: Arc::clone(world),
            runtime: Handle::current(),
            lossy_until: Mutex::default(),
            silent_until: Mutex::default(),
            stalled_until: Mutex::default(),
        })
    }

    pub(super) fn client(self: &Arc<Self>, host: &Arc<Host>) -> SharedMetadata {
        Arc::new(Client { server: Arc::clone(self), host: Arc::clone(host), relays: Arc::default() })
    }

    /// Makes some requests fail after they have taken effect.
    pub(crate) fn lose_responses(&self, duration: Duration) {
        extend(&mut self.lossy_until.lock(), duration);
    }

    /// Holds back the events of a host's watches, as a member of etcd does whose disk hangs.
    pub(crate) fn silence_watches(&self, host: &Host, duration: Duration) {
        extend(self.silent_until.lock().entry(host.address).or_default(), duration);
    }

    pub(crate) fn stall_writes(&self, host: &Host, applies_late: bool, duration: Duration) {
        self.stalled_until.lock().insert(host.address, (now() + duration, applies_late));
    }

    fn silent_until(&self, host: &Host) -> Duration {
        self.silent_until.lock().get(&host.address).copied().unwrap_or_default()
    }
}

#[derive(Clone)]
struct Client {
    server: Arc<MetadataServer>,
    host: Arc<Host>,
    relays: Arc<Mutex<Vec<Relay>>>,
}

/// The prefix of a watch, with the channel on which its relay is asked to report when it has no more events.
type Relay = (String, mpsc::UnboundedSender<Flushed>);
type Flushed = oneshot::Sender<()>;

impl Client {
    /// Runs `operation` on the server, and returns its result or a timeout.
    fn call<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        operation: impl FnOnce(MemoryStore) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let Self { server, host, .. } = self.clone();
        let (reply, response) = oneshot::channel();
        let runtime = server.runtime.clone();
        let exchange = async move {
            let world = &server.world;
            world.trace(host.address);
            let arrival = world.arrival(host.address, server.host.address);
            let is_discarded = arrival > now() + REQUEST_TIMEOUT && world.dice.percent(80);
            sleep_until(arrival).await;
            if is_discarded {
                return;
            }
            let result = operation(server.store.clone()).await;
            sleep_until(world.arrival(server.host.address, host.address)).await;
            if now() >= *server.lossy_until.lock() || !world.dice.percent(33) {
                drop(reply.send(result));
            }
        };
        Box::pin(async move {
            runtime.spawn(exchange);
            let response = within(REQUEST_TIMEOUT, response).await.and_then(std::result::Result::ok);
            response.unwrap_or_else(|| Err(MetadataError::Unavailable("the request got no response".into())))
        })
    }

    /// Runs a read like [`Self::call`], and counts it with the `size` of its result.
    fn read<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        operation: impl FnOnce(MemoryStore) -> F + Send + 'static,
        size: impl FnOnce(&T) -> usize + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let server = Arc::clone(&self.server);
        self.call(async move |store| {
            operation(store).await.inspect(|found| server.traffic.lock().add_read(size(found)))
        })
    }

    /// Passes the wanted events of `source` over the network.
    fn relay(
        &self,
        prefix: &str,
        mut source: Watch,
        is_wanted: impl Fn(&WatchEvent) -> bool + Send + 'static,
    ) -> Watch {
        let Self { server, host, .. } = self.clone();
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let (flush, mut flushes) = mpsc::unbounded_channel::<Flushed>();
        self.relays.lock().push((prefix.to_owned(), flush));
        self.server.runtime.spawn(async move {
            let mut has_waited = true;
            loop {
                let queued = source.next().now_or_never().flatten();
                has_waited |= queued.is_none();
                let next =
                    async { if queued.is_some() { queued } else { unconstrained(source.next()).await } };
                let event = tokio::select! {
                    biased;
                    event = next => event,
                    Some(flushed) = flushes.recv() => {
                        sleep_until(server.silent_until(&host)).await;
                        _ = flushed.send(());
                        continue;
                    }
                };
                let Some(event) = event else { return };
                if !is_wanted(&event) {
                    continue;
                }
                // Where time moves in steps, a delay for each event would limit a watch to one event in each step.
                if std::mem::take(&mut has_waited) || server.world.step_min.is_zero() {
                    sleep_until(server.world.arrival(server.host.address, host.address)).await;
                    sleep_until(server.silent_until(&host)).await;
                }
                let bytes = match &event {
                    WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key } => {
                        record_bytes(key, server.store.get(key).await.ok().flatten().as_ref())
                    }
                    WatchEvent::Resync => 0,
                };
                server.traffic.lock().add_watch_event(bytes);
                if sender.send(event).await.is_err() {
                    return;
                }
            }
        });
        Watch::from_events(events)
    }

    /// Renews a lease until `release` completes or the lease may have expired.
    async fn keep_alive(
        self,
        lease: Arc<ServerLease>,
        mut renewed: Duration,
        release: oneshot::Receiver<()>,
    ) {
        let renew = async {
            loop {
                sleep(lease.ttl / 3).await;
                let sent = now();
                let request = async {
                    loop {
                        let lease = Arc::clone(&lease);
                        match self.read(async move |_| Ok(lease.renew()), |_| 0).await {
                            Ok(is_alive) => return is_alive,
                            Err(_) => sleep(Duration::from_millis(300)).await,
                        }
                    }
                };
                if within((renewed + lease.ttl).saturating_sub(now()), request).await != Some(true) {
                    return;
                }
                renewed = sent;
            }
        };
        tokio::select! {
            () = renew => {}
            _ = release => {
                let lease = Arc::clone(&lease);
                drop(self.call(async move |_| Ok(lease.end())).await);
            }
        }
    }
}

/// The server's record of a lease.
struct ServerLease {
    ttl: Duration,
    /// The store's lease and its expiry time. Dropping the lease removes its keys.
    alive: Mutex<Option<(Lease, Duration)>>,
}

impl ServerLease {
    fn renew(&self) -> bool {
        self.alive.lock().as_mut().map(|(_, expiry)| *expiry = now() + self.ttl).is_some()
    }

    /// Returns whether the lease was still alive.
    fn end(&self) -> bool {
        self.alive.lock().take().is_some()
    }

    async fn expire(self: Arc<Self>) {
        let expiry = || self.alive.lock().as_ref().map(|(_, expiry)| *expiry);
        while let Some(expiry) = expiry().filter(|expiry| *expiry > now()) {
            sleep_until(expiry).await;
        }
        self.end();
    }
}

impl MetadataStore for Client {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Value>>> {
        let sent_key = key.to_owned();
        let key = key.to_owned();
        self.read(
            async move |store| store.get(&key).await,
            move |found| record_bytes(&sent_key, found.as_ref()),
        )
    }

    fn children<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        let parent_bytes = key.len();
        let key = key.to_owned();
        let size =
            move |names: &Vec<String>| names.iter().map(|name| parent_bytes + record_bytes(name, None)).sum();
        self.read(async move |store| store.children(&key).await, size)
    }

    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, Value)>>> {
        let prefix = prefix.to_owned();
        let start_after = start_after.map(str::to_owned);
        let size = |found: &Vec<(String, Value)>| {
            found.iter().map(|(key, value)| record_bytes(key, Some(value))).sum()
        };
        self.read(async move |store| store.scan(&prefix, start_after.as_deref(), limit).await, size)
    }

    fn transact(&self, ops: Vec<Op>) -> BoxFuture<'_, Result<Vec<Option<Version>>>> {
        self.server.traffic.lock().add_write();
        let server = Arc::clone(&self.server);
        let address = self.host.address;
        let stall = self.server.stalled_until.lock().get(&address).copied().filter(|(end, _)| now() < *end);
        self.call(async move |store| {
            if let Some((end, applies_late)) = stall {
                sleep_until(end).await;
                if !applies_late {
                    return Err(MetadataError::Unavailable("the request was dropped".into()));
                }
            }
            let outcome = store.transact(ops.clone()).await;
            if outcome.is_ok() {
                (server.observer)(address, &ops);
                drop(server.writers.send(address));
            }
            outcome
        })
    }

    fn next_sequence<'a>(&'a self, parent: &'a str) -> BoxFuture<'a, Result<u64>> {
        self.server.traffic.lock().add_write();
        let parent = parent.to_owned();
        self.call(async move |store| store.next_sequence(&parent).await)
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.relay(prefix, self.server.store.watch(prefix), |_| true)
    }

    fn watch_deletions(&self, keys: Range<&str>) -> Watch {
        let range = keys.start.to_owned()..keys.end.to_owned();
        self.relay(keys.start, self.server.store.watch_deletions(keys), move |event| match event {
            WatchEvent::Changed { .. } => false,
            WatchEvent::Deleted { key } => range.contains(key),
            WatchEvent::Resync => true,
        })
    }

    fn sync_watches<'a>(&'a self, prefixes: &'a [&'a str]) -> BoxFuture<'a, Result<()>> {
        let mut relays = self.relays.lock();
        relays.retain(|(_, relay)| !relay.is_closed());
        let selected = relays.iter().filter(|(prefix, _)| prefixes.contains(&prefix.as_str()));
        let selected = Vec::from_iter(selected.map(|(_, relay)| relay.clone()));
        let flush = async move |_| {
            for relay in selected {
                let (flushed, done) = oneshot::channel();
                _ = relay.send(flushed);
                _ = done.await;
            }
            Ok(())
        };
        self.read(flush, |()| 0)
    }

    fn grant_lease(&self, ttl: Duration) -> BoxFuture<'_, Result<Lease>> {
        self.server.traffic.lock().add_write();
        let sent = now();
        let grant = self.call(async move |store| {
            let lease = store.grant_lease(ttl).await?;
            let id = lease.id();
            let lease = Arc::new(ServerLease { ttl, alive: Mutex::new(Some((lease, now() + ttl))) });
            tokio::spawn(Arc::clone(&lease).expire());
            Ok((id, lease))
        });
        Box::pin(grant.map_ok(move |(id, lease)| {
            let (ended, lost) = watch::channel(false);
            let (release, released) = oneshot::channel();
            // The renewals run in the holder's process, so they stop when it is paused or killed.
            tokio::spawn(self.clone().keep_alive(lease, sent, released).map(move |()| ended.send(true)));
            Lease::new(id, lost, move || drop(release))
        }))
    }
}
