//! The open connections of all protocols.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_topic::ConnectionId;
use magnetar_common::clock::SharedClock;
use parking_lot::{Mutex, MutexGuard};

/// One client's connection, whatever protocol it speaks.
pub trait Connection: Send + Sync + 'static {
    /// Ends it after what is queued has left.
    fn close(&self);

    /// Ends it at once.
    fn abort(&self);

    /// Asks the client for a sign of life, and ends the connection if there is none in time. True: it has ended.
    fn is_gone<'a>(&'a self, clock: &'a SharedClock, patience: Duration) -> BoxFuture<'a, bool>;
}

type Open = HashMap<ConnectionId, Arc<dyn Connection>>;

/// Cheap to clone; all clones are the same list.
#[derive(Clone, Default)]
pub struct Connections(Arc<Shared>);

#[derive(Default)]
struct Shared {
    next: AtomicU64,
    open: Mutex<Open>,
}

/// Keeps a connection listed until dropped.
pub struct Registered {
    connections: Connections,
    id: ConnectionId,
}

impl Connections {
    /// An id that no other connection of this process has or had.
    pub fn next_id(&self) -> ConnectionId {
        ConnectionId(self.0.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Connections accepted since the start.
    pub fn accepted(&self) -> u64 {
        self.0.next.load(Ordering::Relaxed)
    }

    pub fn count(&self) -> usize {
        self.open().len()
    }

    /// Every open connection, in no order.
    pub fn all(&self) -> Vec<Arc<dyn Connection>> {
        self.open().values().cloned().collect()
    }

    /// `None`: it has ended.
    pub fn find(&self, id: ConnectionId) -> Option<Arc<dyn Connection>> {
        self.open().get(&id).cloned()
    }

    pub fn register(&self, id: ConnectionId, connection: impl Connection) -> Registered {
        self.open().insert(id, Arc::new(connection));
        Registered { connections: self.clone(), id }
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.0.open.lock()
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.connections.open().remove(&self.id);
    }
}
