//! Divides re-replication work among the bookies, so that their total load on the metadata store does not
//! grow with the cluster. A share affects only order and rate, never ownership, because some bookies run no
//! worker and bookies can see different sets of peers.

use std::time::Duration;

use magnetar_common::bookies::Bookies;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;

/// Maximum cluster size at which every worker watches the under-replication marks. Workers in larger clusters
/// poll instead.
const WATCHING_BOOKIES_MAX: u32 = 8;
/// Average interval between listings of the under-replication marks across all workers of a large cluster.
const POLL_SPACING: Duration = Duration::from_millis(100);
/// The cluster-wide time budget per metadata record, which limits all bookies together to 100,000 records per
/// second.
const TIME_PER_RECORD: Duration = Duration::from_micros(10);
/// Maximum polling interval when the marked ledgers cannot be repaired.
const STUCK_POLL_INTERVAL_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
pub(super) struct WorkShare {
    rank: u32,
    /// Number of registered bookies, always including this one even if it is not registered.
    bookies: u32,
}

impl WorkShare {
    pub(super) fn of(me: &BookieId, registered: &Bookies) -> Self {
        let all = || registered.writable().chain(registered.read_only()).map(|(id, _)| id);
        WorkShare {
            rank: all().filter(|id| *id < me).count() as u32,
            bookies: all().filter(|id| *id != me).count() as u32 + 1,
        }
    }

    pub(super) fn is_in_large_cluster(self) -> bool {
        self.bookies > WATCHING_BOOKIES_MAX
    }

    pub(super) fn has(self, ledger: LedgerId) -> bool {
        ledger.0 % u64::from(self.bookies) == u64::from(self.rank)
    }

    /// Returns the time over which this bookie must spread the reading of `records` metadata records to stay
    /// within the cluster-wide rate.
    pub(super) fn time_for(self, records: usize) -> Duration {
        TIME_PER_RECORD * self.bookies * u32::try_from(records).unwrap_or(u32::MAX)
    }

    /// Returns the interval between this worker's listings of the marks. The interval grows with `stuck`, the
    /// number of marks in a listing that led to no repair.
    pub(super) fn poll_interval(self, stuck: usize) -> Duration {
        (POLL_SPACING * self.bookies).max(self.time_for(stuck).min(STUCK_POLL_INTERVAL_MAX))
    }
}
