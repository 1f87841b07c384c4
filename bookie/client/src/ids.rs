//! Ledger ids, taken from the counters that BookKeeper's and Pulsar's clients use too.
//!
//! An id is `high << 32 | count`. The upper half is 0 until a client records another one; from then on all
//! clients use the highest that is recorded, each with a count of its own. A new one begins when a count is
//! full.
//!
//! It also begins after the metadata store was restored from a backup, which makes the store count from an
//! older number on. Skipping the ids that were used since would take as long as giving them out did, and
//! would reuse those of ledgers that are deleted but still on some disk.

use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Upstream reads both halves as signed.
const HALF_MAX: u64 = i32::MAX as u64;
/// A new upper half is at least the number of hours since 1970. So it is new even after another restore, and
/// ids stay below 2^53, which every JSON parser keeps exactly.
const UNIT_MS: u64 = 3_600_000;

/// The cluster's ledger ids, as one process takes them.
pub(crate) struct Ids {
    metadata: SharedMetadata,
    clock: SharedClock,
    /// The upper half in use, as far as is known.
    high: AtomicU64,
    /// The upper half that was in use when this process started.
    first: OnceLock<u64>,
    /// Every id that this process was given is below it.
    given: AtomicU64,
}

impl Ids {
    pub(crate) fn new(metadata: SharedMetadata, clock: SharedClock) -> Self {
        let (high, given) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { metadata, clock, high, first: OnceLock::new(), given }
    }

    /// An id that no other client was given, as far as the metadata store knows.
    pub(crate) async fn take(&self) -> Result<LedgerId, MetadataError> {
        loop {
            // Ids rise: one that is asked for now lies above all that came before.
            let given = self.given.load(Ordering::SeqCst);
            let high = self.high.load(Ordering::SeqCst);
            let counter =
                if high == 0 { layout::LEDGER_IDS.to_owned() } else { layout::long_ledger_ids(high) };
            let (recorded, count) = tokio::join!(self.recorded(), self.metadata.next_sequence(&counter));
            let (recorded, count) = (recorded?, count?);
            self.first.get_or_init(|| recorded);
            if recorded > high {
                self.high.fetch_max(recorded, Ordering::SeqCst);
                continue;
            }
            let id = LedgerId(high << 32 | count);
            if recorded == high && count < HALF_MAX && id.0 >= given {
                self.given.fetch_max(id.0 + 1, Ordering::SeqCst);
                return Ok(id);
            }
            self.leap_over(id).await?;
        }
    }

    /// Begins a new upper half, unless a client has done so since this id was given out.
    pub(crate) async fn leap_over(&self, id: LedgerId) -> Result<(), MetadataError> {
        let from = id.0 >> 32;
        if self.recorded().await? > from {
            return Ok(());
        }
        let high = (from + 1).max(self.clock.unix_ms() / UNIT_MS);
        if high > HALF_MAX {
            return Err(MetadataError::Refused("there are no more ledger ids".into()));
        }
        let first = LedgerId(high << 32);
        tracing::warn!(
            %id, %first,
            "ledger ids leap, for some have been given out before: was the metadata store restored from a backup?"
        );
        // Pulsar's clients ask for this key alone whether there are upper halves.
        self.metadata.put(layout::LEDGER_IDS_LONG, bytes::Bytes::new(), Expect::Any).await?;
        self.metadata.next_sequence(&layout::long_ledger_ids(high)).await?;
        self.high.fetch_max(high, Ordering::SeqCst);
        Ok(())
    }

    /// Whether the upper half of the id began while this process ran: then no ledger had this id before.
    pub(crate) fn is_certain(&self, id: LedgerId) -> bool {
        self.first.get().is_some_and(|first| id.0 >> 32 > *first)
    }

    /// The highest upper half that is recorded; 0 if there is none.
    async fn recorded(&self) -> Result<u64, MetadataError> {
        let recorded = self.metadata.children(layout::LEDGER_IDS_LONG).await?;
        let highs = recorded.iter().filter_map(|name| name.strip_prefix("HOB-")?.parse().ok());
        Ok(highs.max().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use magnetar_common::clock::SystemClock;
    use magnetar_common::metadata::MemoryStore;
    use std::sync::Arc;

    fn ids(metadata: &SharedMetadata) -> Ids {
        Ids::new(metadata.clone(), Arc::new(SystemClock::default()))
    }

    fn store() -> SharedMetadata {
        Arc::new(MemoryStore::new())
    }

    #[tokio::test]
    async fn ids_are_counted_from_nought_on() {
        let metadata = store();
        let (a, b) = (ids(&metadata), ids(&metadata));
        let taken = [a.take().await, b.take().await, a.take().await].map(|id| id.expect("an id").0);
        assert_eq!(taken, [0, 1, 2]);
    }

    #[tokio::test]
    async fn after_a_leap_everybody_goes_on_above_all_that_was_given_out() {
        let metadata = store();
        let (a, b, late) = (ids(&metadata), ids(&metadata), ids(&metadata));
        let old = a.take().await.expect("an id");
        b.take().await.expect("an id");
        a.leap_over(old).await.expect("a leap");
        let (mine, theirs) = (a.take().await.expect("an id"), b.take().await.expect("an id"));
        assert!(mine.0 >> 32 > 0 && theirs > mine, "{mine} {theirs}");
        assert!(theirs.0 < 1 << 53, "{theirs}");
        let latest = late.take().await.expect("an id");
        assert!(a.is_certain(mine) && b.is_certain(theirs) && !late.is_certain(latest));
        // Who finds out a moment later does not leap again.
        b.leap_over(old).await.expect("no leap");
        assert_eq!(b.take().await.expect("an id").0 >> 32, mine.0 >> 32);
    }

    #[tokio::test]
    async fn a_store_that_has_gone_back_under_a_running_process_is_noticed_by_the_number() {
        let mut ids = ids(&store());
        for _ in 0..10 {
            ids.take().await.expect("an id");
        }
        ids.metadata = store();
        let next = ids.take().await.expect("an id");
        assert!(next.0 >> 32 > 0, "{next}");
        ids.metadata = store();
        let after = ids.take().await.expect("an id");
        assert!(after.0 >> 32 > next.0 >> 32, "{after}");
    }
}
