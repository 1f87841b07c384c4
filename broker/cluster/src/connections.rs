//! Tracks the open client connections of all protocols.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_topic::ConnectionId;
use magnetar_common::clock::SharedClock;
use magnetar_common::shutdown::Signal;
use parking_lot::{Mutex, MutexGuard};

/// A client connection of any protocol.
pub trait Connection: Send + Sync + 'static {
    /// Closes the connection after its queued data has been sent.
    fn close(&self);

    /// Closes the connection immediately.
    fn abort(&self);

    /// Pings the client, and closes the connection if it does not respond within `timeout`. Returns true if
    /// the connection is closed.
    fn is_gone<'a>(&'a self, clock: &'a SharedClock, timeout: Duration) -> BoxFuture<'a, bool>;
}

type OpenConnections = HashMap<ConnectionId, Arc<dyn Connection>>;

/// The registry of open connections. Clones are cheap and share the same registry.
#[derive(Clone, Default)]
pub struct Connections(Arc<Shared>);

#[derive(Default)]
struct Shared {
    next: AtomicU64,
    open: Mutex<OpenConnections>,
}

/// A guard that keeps a connection in the registry until it is dropped.
pub struct Registered {
    connections: Connections,
    id: ConnectionId,
}

impl Connections {
    /// Returns a connection id that is unique for the lifetime of the process.
    pub fn next_id(&self) -> ConnectionId {
        ConnectionId(self.0.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the number of connections accepted since the broker started.
    pub fn accepted(&self) -> u64 {
        self.0.next.load(Ordering::Relaxed)
    }

    pub fn count(&self) -> usize {
        self.open().len()
    }

    /// Returns all open connections, in no particular order.
    pub fn all(&self) -> Vec<Arc<dyn Connection>> {
        self.open().values().cloned().collect()
    }

    /// Returns the connection with this id, or `None` if it has closed.
    pub fn find(&self, id: ConnectionId) -> Option<Arc<dyn Connection>> {
        self.open().get(&id).cloned()
    }

    pub fn register(&self, id: ConnectionId, connection: impl Connection) -> Registered {
        self.open().insert(id, Arc::new(connection));
        Registered { connections: self.clone(), id }
    }

    fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open.lock()
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.connections.open().remove(&self.id);
    }
}

/// The handle through which the rest of the broker closes a connection.
#[derive(Clone, Default)]
pub struct Closer {
    pub closed: Signal,
    pub aborted: Signal,
}

impl Connection for Closer {
    fn close(&self) {
        self.closed.trigger();
    }

    fn abort(&self) {
        self.aborted.trigger();
    }

    /// Returns whether the connection is closed. The client cannot be probed.
    fn is_gone<'a>(&'a self, _: &'a SharedClock, _: Duration) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(self.closed.is_triggered() || self.aborted.is_triggered()))
    }
}
