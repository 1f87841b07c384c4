//! Allocates ledger ids from the same metadata counters that BookKeeper's and Pulsar's clients use.
//!
//! An id is `high << 32 | count`, where `high` selects an id range with its own counter. `high` is 0 until a
//! client registers another range in the metadata store; all clients use the highest registered range. A new
//! range starts when a counter is exhausted.
//!
//! A new range also starts after the metadata store is restored from a backup, which resets the counter to an
//! older value. Skipping the used ids one by one would take as long as allocating them did, and would reuse
//! the ids of ledgers that are deleted but still on a bookie's disk.

use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::ledger_id_ranges::{self, HALF_MAX};
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// One process's allocator of cluster-wide ledger ids.
pub(crate) struct LedgerIdAllocator {
    metadata: SharedMetadata,
    clock: SharedClock,
    /// The upper 32 bits of the newest id range that this process has seen.
    high: AtomicU64,
    /// The upper 32 bits of the id range that was current when this process allocated its first id.
    first: OnceLock<u64>,
    /// An exclusive upper bound of the ids that this process has allocated.
    allocated_below: AtomicU64,
}

impl LedgerIdAllocator {
    pub(crate) fn new(metadata: SharedMetadata, clock: SharedClock) -> Self {
        let high = AtomicU64::new(0);
        let allocated_below = AtomicU64::new(0);
        Self { metadata, clock, high, first: OnceLock::new(), allocated_below }
    }

    /// Allocates a ledger id that, according to the metadata store, no other client has received.
    pub(crate) async fn allocate(&self) -> Result<LedgerId, MetadataError> {
        loop {
            // Ids increase, so a new id must be above every id that was allocated before this request. A
            // lower id means that the counter was reset.
            let allocated_below = self.allocated_below.load(Ordering::SeqCst);
            let high = self.high.load(Ordering::SeqCst);
            let counter =
                if high == 0 { layout::LEDGER_IDS.to_owned() } else { layout::long_ledger_ids(high) };
            let (registered_range, count) = tokio::join!(
                ledger_id_ranges::registered(&self.metadata),
                self.metadata.next_sequence(&counter)
            );
            let registered_range = registered_range?;
            let count = count?;
            self.first.get_or_init(|| registered_range);
            if registered_range > high {
                self.high.fetch_max(registered_range, Ordering::SeqCst);
                continue;
            }
            let id = LedgerId(high << 32 | count);
            if registered_range == high && count < HALF_MAX && id.0 >= allocated_below {
                self.allocated_below.fetch_max(id.0 + 1, Ordering::SeqCst);
                return Ok(id);
            }
            self.start_new_range(id).await?;
        }
    }

    /// Starts a new id range above `id`, unless another client has already done so.
    pub(crate) async fn start_new_range(&self, id: LedgerId) -> Result<(), MetadataError> {
        let from = id.0 >> 32;
        if ledger_id_ranges::registered(&self.metadata).await? > from {
            return Ok(());
        }
        let high = ledger_id_ranges::start_above(&self.metadata, &self.clock, from).await?;
        let first = LedgerId(high << 32);
        tracing::warn!(
            %id, %first,
            "ledger ids may have been used before, for example because topics or the metadata store were \
             restored from a backup; skipping to a new id range"
        );
        self.high.fetch_max(high, Ordering::SeqCst);
        Ok(())
    }

    /// Returns whether the id belongs to a range that started while this process was running. No earlier
    /// ledger can have had such an id.
    pub(crate) fn is_in_new_range(&self, id: LedgerId) -> bool {
        self.first.get().is_some_and(|first| id.0 >> 32 > *first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use magnetar_common::clock::SystemClock;
    use magnetar_common::metadata::MemoryStore;
    use std::sync::Arc;

    fn ids(metadata: &SharedMetadata) -> LedgerIdAllocator {
        LedgerIdAllocator::new(metadata.clone(), Arc::new(SystemClock::default()))
    }

    fn store() -> SharedMetadata {
        Arc::new(MemoryStore::new())
    }

    #[tokio::test]
    async fn ids_are_allocated_sequentially_from_zero() {
        let metadata = store();
        let a = ids(&metadata);
        let b = ids(&metadata);
        let taken =
            [a.allocate().await, b.allocate().await, a.allocate().await].map(|id| id.expect("an id").0);
        assert_eq!(taken, [0, 1, 2]);
    }

    #[tokio::test]
    async fn all_clients_allocate_from_a_new_range_once_it_starts() {
        let metadata = store();
        let a = ids(&metadata);
        let b = ids(&metadata);
        let late = ids(&metadata);
        let old = a.allocate().await.expect("an id");
        b.allocate().await.expect("an id");
        a.start_new_range(old).await.expect("a new range starts");
        let mine = a.allocate().await.expect("an id");
        let theirs = b.allocate().await.expect("an id");
        assert!(mine.0 >> 32 > 0 && theirs > mine, "{mine} {theirs}");
        assert!(theirs.0 < 1 << 53, "{theirs}");
        let latest = late.allocate().await.expect("an id");
        assert!(a.is_in_new_range(mine) && b.is_in_new_range(theirs) && !late.is_in_new_range(latest));
        // A second client that detects the reuse later does not start another range.
        b.start_new_range(old).await.expect("the new range is reused");
        assert_eq!(b.allocate().await.expect("an id").0 >> 32, mine.0 >> 32);
    }

    #[tokio::test]
    async fn a_running_process_detects_a_reset_counter() {
        let mut ids = ids(&store());
        for _ in 0..10 {
            ids.allocate().await.expect("an id");
        }
        ids.metadata = store();
        let next = ids.allocate().await.expect("an id");
        assert!(next.0 >> 32 > 0, "{next}");
        ids.metadata = store();
        let after = ids.allocate().await.expect("an id");
        assert!(after.0 >> 32 > next.0 >> 32, "{after}");
    }
}
