//! Limits the memory of large requests, from their first bytes until they are handled. All protocols share
//! the limit.
//!
//! A request is charged for the bytes that have arrived, never for the length that it announces. The rules
//! are in [`arrivals`](super::arrivals), and this module adds the locking and waiting.

use std::sync::Arc;

use magnetar_broker_topic::accounts::Accounts;
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::clock::SharedClock;
use magnetar_common::memory;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::arrivals::{Arrivals, Growth, Payer, RequestId};

/// Total size of the buffers that are allocated in full before their frames have arrived.
const PREALLOCATED_BYTES: usize = 128 << 20;
/// Maximum size of a frame whose buffer is allocated in advance. Every message of the default maximum size
/// fits.
const PREALLOCATED_FRAME_BYTES_MAX: usize = 8 << 20;

/// The broker-wide memory budget for large requests. Clones share the same budget.
#[derive(Clone)]
pub struct RequestMemory(Arc<Shared>);

struct Shared {
    accounts: Mutex<Arrivals>,
    preallocated: ByteBudget,
    clock: SharedClock,
}

/// The memory charge of one request. Dropping it releases the memory.
pub struct RequestCharge {
    memory: RequestMemory,
    payer: Payer,
    id: RequestId,
    account_changed: Arc<Notify>,
}

/// The error for a request that the broker dropped to free its memory. The client may retry.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the request was dropped to free memory for other requests; retry it")]
pub struct Evicted;

impl RequestMemory {
    pub(crate) fn new(accounts: Accounts, clock: SharedClock) -> Self {
        Self(Arc::new(Shared {
            accounts: Mutex::new(Arrivals::new(accounts)),
            preallocated: ByteBudget::new(memory::fitting(PREALLOCATED_BYTES)),
            clock,
        }))
    }

    /// Returns the bytes that are charged to all payers.
    pub fn used(&self) -> usize {
        self.0.accounts.lock().used()
    }

    /// Begins to charge a request. The broker calls `evict` if the request has to be dropped.
    pub fn charge(&self, payer: Payer, evict: Arc<dyn Fn() + Send + Sync>) -> RequestCharge {
        let (id, account_changed) = self.0.accounts.lock().begin(&payer, evict);
        RequestCharge { memory: self.clone(), payer, id, account_changed }
    }

    /// Reserves memory for a whole frame before it has arrived, which saves copies. Returns `None` instead of
    /// waiting, so a false frame length costs other clients only those copies.
    pub(super) fn preallocate(&self, bytes: usize) -> Option<Ticket> {
        if bytes > PREALLOCATED_FRAME_BYTES_MAX {
            return None;
        }
        self.0.preallocated.try_acquire(bytes)
    }

    /// Applies a change to the accounts, and runs the resulting evictions after releasing the lock.
    fn update<T>(&self, change: impl FnOnce(&mut Arrivals) -> T) -> T {
        let mut accounts = self.0.accounts.lock();
        let outcome = change(&mut accounts);
        let evictions = accounts.take_evictions();
        drop(accounts);
        for eviction in evictions {
            tracing::warn!(
                payer = ?eviction.payer,
                bytes = eviction.bytes,
                reason = eviction.reason,
                "dropping a large request; its client may retry"
            );
            if let Some(evict) = eviction.evict {
                evict();
            }
        }
        outcome
    }
}

impl RequestCharge {
    /// Charges the bytes that have arrived so far, and waits until more may be read. Cancel-safe.
    pub async fn grow(&self, arrived: usize) -> Result<(), Evicted> {
        let clock = &self.memory.0.clock;
        loop {
            // The future sees every notification from its creation on.
            let changed = self.account_changed.notified();
            let now = clock.now();
            match self.memory.update(|accounts| accounts.grow(&self.payer, self.id, arrived, now)) {
                Growth::Granted => return Ok(()),
                Growth::Evicted => return Err(Evicted),
                Growth::Wait { until } => tokio::select! {
                    () = changed => {}
                    () = clock.sleep(until.saturating_sub(now)) => {}
                },
            }
        }
    }

    /// Records that the whole request has arrived.
    pub fn complete(&self, bytes: usize) {
        self.memory.update(|accounts| accounts.complete(&self.payer, self.id, bytes, true));
    }

    /// Like [`Self::complete`], for a request whose handler cannot be interrupted.
    pub fn complete_and_pin(&self, bytes: usize) {
        self.memory.update(|accounts| accounts.complete(&self.payer, self.id, bytes, false));
    }
}

impl Drop for RequestCharge {
    fn drop(&mut self) {
        self.memory.0.accounts.lock().remove(&self.payer, self.id);
    }
}
