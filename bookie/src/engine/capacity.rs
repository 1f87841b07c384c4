//! Counts the stored bytes of a bookie that may use only a part of its ledger disks, and presents that part as a disk.
//!
//! The counts come from the engine's state, so no directory is read.

use std::sync::Arc;

use magnetar_common::storage::Space;
use parking_lot::Mutex;

use super::Engine;

/// The capacity of a bookie, and the bytes that each of its shards stored at its last free-space check.
pub(crate) struct Capacity {
    bytes: u64,
    shards: Mutex<Vec<Stored>>,
}

#[derive(Clone, Copy, Default)]
struct Stored {
    in_logs: u64,
    in_cache: u64,
}

/// An engine's access to the capacity of its bookie.
pub(super) struct ShardCapacity {
    capacity: Arc<Capacity>,
    shard: usize,
}

impl Capacity {
    pub(crate) fn new(bytes: u64, shards: usize) -> Arc<Self> {
        Arc::new(Capacity { bytes, shards: Mutex::new(vec![Stored::default(); shards]) })
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Makes this engine share `capacity` with the other shards. The limit applies from the next free-space check.
    pub(crate) fn set_capacity(&self, capacity: Arc<Capacity>, shard: usize) {
        let is_first = self.capacity.set(ShardCapacity { capacity, shard }).is_ok();
        assert!(is_first, "an engine's capacity must be set only once");
        self.count_stored_bytes();
    }

    /// Updates this shard's count, if the bookie has a capacity.
    pub(super) fn count_stored_bytes(&self) {
        let Some(ShardCapacity { capacity, shard }) = self.capacity.get() else { return };
        let stored = {
            let state = self.lock();
            let in_logs = state.logs.values().map(|open| open.log.bytes).sum();
            Stored { in_logs, in_cache: state.cache.body_bytes() }
        };
        capacity.shards.lock()[*shard] = stored;
    }

    /// Returns the part of a ledger disk's space that is left for entry logs.
    pub(super) fn space_for_logs(&self, disk: Space) -> Space {
        self.within_capacity(disk, 1, |stored| stored.in_logs)
    }

    /// Returns the space that the bookie reports for one of `parts` equal parts of its capacity. The entries in the write
    /// cache count as stored.
    pub(super) fn reported_space(&self, disk: Space, parts: u64) -> Space {
        self.within_capacity(disk, parts, |stored| stored.in_logs + stored.in_cache)
    }

    fn within_capacity(&self, disk: Space, parts: u64, used: fn(&Stored) -> u64) -> Space {
        let Some(ShardCapacity { capacity, .. }) = self.capacity.get() else { return disk };
        let used_bytes: u64 = capacity.shards.lock().iter().map(used).sum();
        let left = capacity.bytes.saturating_sub(used_bytes);
        // The part of the capacity that the disk cannot offer must not look like stored data.
        let total = (capacity.bytes / parts).min((used_bytes / parts).saturating_add(disk.free));
        Space { total, free: disk.free.min(left / parts) }
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::LedgerId;

    use super::*;
    use crate::testing::{JOURNAL, LEDGERS, Store, memory};

    const CAPACITY: u64 = 100_000;

    fn shard(capacity: &Arc<Capacity>, number: usize) -> Store {
        let store = Store::open(&memory(&[JOURNAL, LEDGERS]));
        store.engine.set_capacity(capacity.clone(), number);
        store
    }

    fn used(store: &Store) -> u64 {
        store.engine.check_space();
        let (free, total) = store.engine.space().unwrap();
        assert_eq!(total, CAPACITY);
        total - free
    }

    #[test]
    fn the_reported_use_covers_the_write_cache_and_the_entry_logs_and_falls_with_deletions() {
        let store = shard(&Capacity::new(CAPACITY, 1), 0);
        assert_eq!(used(&store), 0);
        store.add(1, 0..10);
        assert_eq!(used(&store), 10_000);
        store.flush();
        let flushed = used(&store);
        assert!(flushed > 10_000);
        store.add(2, 0..5);
        assert_eq!(used(&store), flushed + 5_000);
        store.engine.forget(&[LedgerId(1), LedgerId(2)], 0);
        store.engine.drop_dead_logs().unwrap();
        assert_eq!(used(&store), 0);
    }

    #[test]
    fn every_shard_is_read_only_while_they_fill_the_capacity_together() {
        let capacity = Capacity::new(CAPACITY, 2);
        let shards = [shard(&capacity, 0), shard(&capacity, 1)];
        let is_low = |store: &Store| {
            store.engine.check_space();
            store.engine.mode().borrow().is_low_on_space()
        };
        for store in &shards {
            store.add(1, 0..50);
            store.flush();
        }
        assert!(!is_low(&shards[0]), "the other shard has not counted its entries yet");
        assert!(is_low(&shards[1]) && is_low(&shards[0]));
        shards[0].engine.forget(&[LedgerId(1)], 0);
        shards[0].engine.drop_dead_logs().unwrap();
        assert!(!is_low(&shards[0]) && !is_low(&shards[1]));
    }
}
