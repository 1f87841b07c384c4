//! Charges converted entries to their tenant, and caches recent ones for other readers.
//!
//! A converted entry is charged once, for as long as the cache or any reader holds it. Its size is known only
//! after the conversion. A tenant may therefore start a conversion while it holds less than its share, and
//! its running jobs may exceed the share.
//!
//! A pool is full when [`SHARES`] shares are in use. A tenant counts with one share at most, so fewer tenants
//! cannot fill it. Large entries have their own pool, so that an unread large response does not stop the
//! conversion of ordinary entries.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_broker_message::conversion::Form;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::workers::Size;

/// The size of a memory pool, as a multiple of one tenant's share.
pub(super) const SHARES: usize = 4;

/// Memory guaranteed to each tenant. A tenant that holds less may convert ordinary entries even if the pool
/// is full.
const GUARANTEED_BYTES: usize = 256 << 10;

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

/// The conversion memory of all tenants.
pub(super) struct Pools {
    /// The pools for ordinary and for large entries, indexed by [`Size`].
    pools: [Pool; 2],
    accounts: Mutex<HashMap<String, Weak<Account>>>,
}

struct Pool {
    share: usize,
    /// The sum of the bytes that the tenants hold, counting at most `share` for each tenant.
    used: AtomicUsize,
}

/// The conversion memory of one tenant.
pub(super) struct Account {
    pools: Arc<Pools>,
    /// Bytes that the tenant holds in each pool, indexed by [`Size`].
    held: [Mutex<usize>; 2],
    /// The tenant's cached entries in each pool, indexed by [`Size`]. Entries must be dropped only after this
    /// lock is released.
    recent: [Mutex<Recent>; 2],
    changed: Notify,
}

/// Recently converted entries that are cached for other readers, oldest first.
#[derive(Default)]
struct Recent {
    entries: VecDeque<Arc<ConvertedEntry>>,
    bytes: usize,
}

/// The converted entries of one topic that the tenant's [`Recent`] list or a reader holds.
pub(super) struct Cache {
    account: Arc<Account>,
    entries: Arc<Entries>,
}

type Entries = Mutex<HashMap<Key, Weak<ConvertedEntry>>>;

/// A converted entry. Dropping it releases its memory charge.
struct ConvertedEntry {
    bytes: Bytes,
    cost: usize,
    size: Size,
    key: Key,
    entries: Arc<Entries>,
    account: Arc<Account>,
}

/// A reader's reference to a converted entry, which keeps the entry charged to its tenant.
struct Lease(Arc<ConvertedEntry>);

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Pools {
    pub(super) fn new(share: usize) -> Arc<Self> {
        let pool = |share: usize| Pool { share: share.max(1), used: AtomicUsize::new(0) };
        Arc::new(Pools { pools: [pool(share), pool(share / 4)], accounts: Mutex::default() })
    }

    /// Returns a tenant's account. The account outlives the tenant's topics for as long as a reader holds one
    /// of their entries.
    pub(super) fn account(self: &Arc<Self>, tenant: &str) -> Arc<Account> {
        let mut accounts = self.accounts.lock();
        if let Some(account) = accounts.get(tenant).and_then(Weak::upgrade) {
            return account;
        }
        let account = Arc::new(Account {
            pools: Arc::clone(self),
            held: Default::default(),
            recent: Default::default(),
            changed: Notify::new(),
        });
        accounts.retain(|_, account| account.strong_count() > 0);
        accounts.insert(tenant.to_owned(), Arc::downgrade(&account));
        account
    }

    fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn is_full(&self, size: Size) -> bool {
        let pool = &self.pools[size as usize];
        pool.used.load(Ordering::SeqCst) >= SHARES * pool.share
    }

    /// Evicts the cached entries of all tenants if the pool is full.
    fn evict_if_full(&self, size: Size) {
        if self.is_full(size) {
            for account in self.accounts() {
                let recent = std::mem::take(&mut *account.recent[size as usize].lock());
                drop(recent);
            }
        }
    }
}

impl Account {
    /// Resolves when an entry is released or cached after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Evicts cached entries until a job of this size may start. Returns false if readers hold too much
    /// memory for that.
    pub(super) fn make_capacity(&self, size: Size) -> bool {
        // A large job needs memory in both pools, because its result may be small.
        self.make_capacity_in(Size::Small) && (size == Size::Small || self.make_capacity_in(Size::Large))
    }

    fn make_capacity_in(&self, size: Size) -> bool {
        self.pools.evict_if_full(size);
        loop {
            let held = *self.held[size as usize].lock();
            let is_guaranteed = size == Size::Small && held < GUARANTEED_BYTES;
            if held < self.share(size) && (is_guaranteed || !self.pools.is_full(size)) {
                return true;
            }
            let oldest = self.recent[size as usize].lock().pop();
            if oldest.is_none() {
                return false;
            }
        }
    }

    fn share(&self, size: Size) -> usize {
        self.pools.pools[size as usize].share
    }

    /// Updates the bytes that the tenant holds. Wakes all waiting tenants if the pool stops being full.
    fn change(&self, size: Size, change: impl FnOnce(usize) -> usize) {
        let pool = &self.pools.pools[size as usize];
        let has_pool_opened = {
            let mut held = self.held[size as usize].lock();
            let before = (*held).min(pool.share);
            *held = change(*held);
            let after = (*held).min(pool.share);
            if after >= before {
                pool.used.fetch_add(after - before, Ordering::SeqCst);
                false
            } else {
                let used = pool.used.fetch_sub(before - after, Ordering::SeqCst);
                (used - (before - after) + 1..=used).contains(&(SHARES * pool.share))
            }
        };
        if has_pool_opened {
            self.pools.accounts().iter().for_each(|account| account.changed.notify_waiters());
        }
    }

    /// Caches the entry for other readers. The cache uses at most half of the tenant's share, unless this
    /// entry alone is larger.
    fn keep(&self, held: Arc<ConvertedEntry>) {
        let size = held.size;
        self.pools.evict_if_full(size);
        let mut dropped = Vec::new();
        let mut recent = self.recent[size as usize].lock();
        // Tenants that wait for a full pool are woken only when an entry is dropped, so a full pool must not
        // cache anything.
        if self.pools.is_full(size) {
            dropped.push(held);
        } else {
            recent.bytes += held.cost;
            recent.entries.push_back(held);
        }
        while recent.entries.len() > 1 && recent.bytes > self.share(size) / 2 {
            dropped.extend(recent.pop());
        }
        drop(recent);
    }

    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        self.held.iter().map(|held| *held.lock()).sum()
    }
}

impl Recent {
    fn pop(&mut self) -> Option<Arc<ConvertedEntry>> {
        self.entries.pop_front().inspect(|held| self.bytes -= held.cost)
    }
}

impl Cache {
    pub(super) fn new(account: Arc<Account>) -> Self {
        Cache { account, entries: Arc::default() }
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
        self.account.change(size, |held| held + cost);
        let (entries, account) = (Arc::clone(&self.entries), Arc::clone(&self.account));
        let held = Arc::new(ConvertedEntry { bytes, cost, size, key, entries, account });
        self.entries.lock().insert(key, Arc::downgrade(&held));
        self.account.keep(Arc::clone(&held));
        self.account.changed.notify_waiters();
        Bytes::from_owner(Lease(held))
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        if self.entries.lock().is_empty() {
            return;
        }
        for recent in &self.account.recent {
            let mut recent = recent.lock();
            let is_own = |held: &Arc<ConvertedEntry>| Arc::ptr_eq(&held.entries, &self.entries);
            let own: VecDeque<_>;
            (own, recent.entries) = std::mem::take(&mut recent.entries).into_iter().partition(is_own);
            recent.bytes -= own.iter().map(|held| held.cost).sum::<usize>();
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
        drop(entries);
        self.account.change(self.size, |held| held - self.cost);
        self.account.changed.notify_waiters();
    }
}
