//! Records the corrupt replicas that reads encounter, so that an operator can see them. The read itself
//! continues with another replica.

use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;

/// Maximum number of corrupt replicas that are listed individually. Older ones only count toward the total.
const RECENT_MAX: usize = 128;

/// A replica of an entry that failed verification: its digest, ledger id or entry id is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadReplica {
    /// The ledger that the entry belongs to.
    pub ledger: LedgerId,
    /// The requested entry, or `None` if the read requested the bookie's newest entry.
    pub entry: Option<EntryId>,
    /// The bookie that returned the corrupt replica.
    pub bookie: BookieId,
    /// The reason why verification failed.
    pub reason: String,
}

/// A summary of the corrupt replicas that a client has read since it was created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BadReplicaReport {
    /// Number of reads that returned a corrupt replica. A replica is counted each time it is read.
    pub total: u64,
    /// The most recently read corrupt replicas, oldest first and without duplicates.
    pub recent: Vec<BadReplica>,
}

#[derive(Debug, Default)]
pub(crate) struct BadReplicas {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    total: u64,
    recent: VecDeque<BadReplica>,
}

impl BadReplicas {
    /// Logs a corrupt replica and adds it to the report.
    pub(crate) fn report(&self, bad: BadReplica) {
        let BadReplica { ledger, entry, bookie, reason } = &bad;
        tracing::warn!(%ledger, ?entry, %bookie, reason, "a bookie returned a corrupt replica of an entry; falling back to the other replicas");
        let mut state = self.state();
        state.total += 1;
        state.recent.retain(|known| (known.ledger, known.entry, &known.bookie) != (*ledger, *entry, bookie));
        state.recent.push_back(bad);
        if state.recent.len() > RECENT_MAX {
            state.recent.pop_front();
        }
    }

    pub(crate) fn snapshot(&self) -> BadReplicaReport {
        let state = self.state();
        BadReplicaReport { total: state.total, recent: state.recent.iter().cloned().collect() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
