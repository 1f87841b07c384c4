//! Charges converted entries to their tenant, and caches recent ones for other readers.
//!
//! A converted entry is charged once, for as long as the cache or any reader holds it. Its size is known only
//! after the conversion. A tenant may therefore start a conversion while it holds less than its share, and
//! its running jobs may exceed the share.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_broker_message::conversion::Form;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::workers::Size;
use crate::accounts::{Account, Accounts, Charge, Purpose};

/// Maximum size of an ordinary converted entry. A larger one is charged to the pool for large entries.
const SMALL_BYTES_MAX: usize = 8 << 20;

/// Memory overhead of a cached entry: [`ConvertedEntry`], and its slots in the map and the queue.
const ENTRY_OVERHEAD_BYTES: usize = 320;

/// Identifies a converted entry within its topic.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    position: Position,
    form: Form,
    /// The entry's first bytes, which include the checksum in both formats. They distinguish a compacted
    /// entry from the original at the same position.
    head: [u8; 21],
}

impl Key {
    pub(super) fn of(entry: &Entry, form: Form) -> Key {
        let head = std::array::from_fn(|at| entry.bytes.get(at).copied().unwrap_or(0));
        Key { position: entry.position, form, head }
    }
}

/// The cached entries of all tenants.
pub(super) struct Caches {
    accounts: Accounts,
    tenants: Mutex<HashMap<String, Weak<TenantCache>>>,
}

/// The cached entries of one tenant.
pub(super) struct TenantCache {
    all: Arc<Caches>,
    account: Account,
    /// The entries of each size, indexed by [`Size`]. They must be dropped only after this lock is released.
    recent: [Mutex<Recent>; 2],
    inserted: Notify,
}

/// Recently converted entries that are cached for other readers, oldest first.
#[derive(Default)]
struct Recent {
    entries: VecDeque<Arc<ConvertedEntry>>,
    bytes: usize,
}

/// The converted entries of one topic that the tenant's [`Recent`] list or a reader holds.
pub(super) struct Cache {
    tenant: Arc<TenantCache>,
    entries: Arc<Entries>,
}

type Entries = Mutex<HashMap<Key, Weak<ConvertedEntry>>>;

/// A converted entry. Dropping it releases its memory charge.
struct ConvertedEntry {
    bytes: Bytes,
    charge: Charge,
    key: Key,
    entries: Arc<Entries>,
}

/// A reader's reference to a converted entry, which keeps the entry charged to its tenant.
struct Lease(Arc<ConvertedEntry>);

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

fn purpose_of(size: Size) -> Purpose {
    match size {
        Size::Small => Purpose::Conversions,
        Size::Large => Purpose::LargeConversions,
    }
}

/// Returns the sizes for which a job needs memory. The result of a large job may be small.
fn sizes_of_job(size: Size) -> &'static [Size] {
    match size {
        Size::Small => &[Size::Small],
        Size::Large => &[Size::Small, Size::Large],
    }
}

impl Caches {
    pub(super) fn new(accounts: Accounts) -> Arc<Self> {
        Arc::new(Caches { accounts, tenants: Mutex::default() })
    }

    /// Returns the cache of a tenant that has none yet.
    pub(super) fn add_tenant(self: &Arc<Self>, tenant: &str) -> Arc<TenantCache> {
        let cache = Arc::new(TenantCache {
            all: Arc::clone(self),
            account: self.accounts.of_tenant(tenant),
            recent: Default::default(),
            inserted: Notify::new(),
        });
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, cache| cache.strong_count() > 0);
        tenants.insert(tenant.to_owned(), Arc::downgrade(&cache));
        cache
    }

    /// Returns the number of tenants that can fill the pool.
    #[cfg(test)]
    pub(super) fn shares(&self) -> usize {
        self.accounts.limit(Purpose::Conversions) / self.accounts.share(Purpose::Conversions)
    }

    /// Evicts the cached entries of all tenants if the pool is full.
    fn evict_if_full(&self, size: Size) {
        if self.accounts.is_full(purpose_of(size)) {
            let tenants = Vec::from_iter(self.tenants.lock().values().filter_map(Weak::upgrade));
            for tenant in tenants {
                let recent = std::mem::take(&mut *tenant.recent[size as usize].lock());
                drop(recent);
            }
        }
    }
}

impl TenantCache {
    /// Resolves when an entry is cached after this call.
    pub(super) fn inserted(&self) -> Notified<'_> {
        self.inserted.notified()
    }

    /// Waits until readers have released enough memory for a job of this size. Cancel-safe.
    pub(super) async fn wait_for_room(&self, size: Size) {
        for size in sizes_of_job(size) {
            self.account.wait_for_room(purpose_of(*size)).await;
        }
    }

    /// Evicts cached entries until a job of this size may start. Returns false if readers hold too much
    /// memory for that.
    pub(super) fn make_capacity(&self, size: Size) -> bool {
        for &size in sizes_of_job(size) {
            self.all.evict_if_full(size);
            while self.account.is_exhausted(purpose_of(size)) {
                let oldest = self.recent[size as usize].lock().pop();
                if oldest.is_none() {
                    return false;
                }
            }
        }
        true
    }

    /// Caches the entry for other readers. The cache uses at most half of the tenant's share, unless this
    /// entry alone is larger.
    fn keep(&self, held: Arc<ConvertedEntry>, size: Size) {
        let accounts = &self.all.accounts;
        self.all.evict_if_full(size);
        let mut dropped = Vec::new();
        let mut recent = self.recent[size as usize].lock();
        // Tenants that wait for a full pool are woken only when an entry is dropped, so a full pool must not
        // cache anything.
        if accounts.is_full(purpose_of(size)) {
            dropped.push(held);
        } else {
            recent.bytes += held.charge.bytes();
            recent.entries.push_back(held);
        }
        while recent.entries.len() > 1 && recent.bytes > accounts.share(purpose_of(size)) / 2 {
            dropped.extend(recent.pop());
        }
        drop(recent);
    }

    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        self.account.held(Purpose::Conversions) + self.account.held(Purpose::LargeConversions)
    }
}

impl Recent {
    fn pop(&mut self) -> Option<Arc<ConvertedEntry>> {
        self.entries.pop_front().inspect(|held| self.bytes -= held.charge.bytes())
    }
}

impl Cache {
    pub(super) fn new(tenant: Arc<TenantCache>) -> Self {
        Cache { tenant, entries: Arc::default() }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Bytes> {
        let held = self.entries.lock().get(key)?.upgrade()?;
        Some(Bytes::from_owner(Lease(held)))
    }

    /// Charges a converted entry to the tenant, and returns bytes that carry the charge.
    pub(super) fn insert(&self, key: Key, converted: Bytes) -> Bytes {
        let (capacity, bytes) = match converted.try_into_mut() {
            Ok(own) => (own.capacity(), own.freeze()),
            Err(shared) => (shared.len(), shared),
        };
        let cost = capacity + ENTRY_OVERHEAD_BYTES;
        let size = if cost > SMALL_BYTES_MAX { Size::Large } else { Size::Small };
        let charge = self.tenant.account.charge(purpose_of(size), cost);
        let held = Arc::new(ConvertedEntry { bytes, charge, key, entries: Arc::clone(&self.entries) });
        self.entries.lock().insert(key, Arc::downgrade(&held));
        self.tenant.keep(Arc::clone(&held), size);
        self.tenant.inserted.notify_waiters();
        Bytes::from_owner(Lease(held))
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        if self.entries.lock().is_empty() {
            return;
        }
        for recent in &self.tenant.recent {
            let mut recent = recent.lock();
            let is_own = |held: &Arc<ConvertedEntry>| Arc::ptr_eq(&held.entries, &self.entries);
            let own: VecDeque<_>;
            (own, recent.entries) = std::mem::take(&mut recent.entries).into_iter().partition(is_own);
            recent.bytes -= own.iter().map(|held| held.charge.bytes()).sum::<usize>();
            drop(recent);
        }
    }
}

impl Drop for ConvertedEntry {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        // The entry may have been converted again since its last reference was dropped.
        if entries.get(&self.key).is_some_and(|known| known.strong_count() == 0) {
            entries.remove(&self.key);
        }
        if entries.len() < entries.capacity() / 8 {
            entries.shrink_to_fit();
        }
    }
}
