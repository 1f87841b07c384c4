//! Derives the parameters of a simulation run from its seed.

use super::faults::Fault;
use super::queue::{MS, Time};
use magnetar_common::random::Random;
use magnetar_ledger::protocol::quorum::Quorum;
use std::rc::Rc;

/// The (ensemble, write quorum, ack quorum) sizes that ledgers are chosen from.
const SIZES: [(u32, u32, u32); 8] =
    [(3, 3, 2), (3, 3, 2), (3, 2, 2), (2, 2, 2), (3, 3, 3), (4, 3, 2), (5, 3, 2), (3, 2, 1)];

/// Number of bookies in addition to the largest ensemble.
const SPARE_BOOKIES: usize = 2;

/// The randomly chosen parameters of one run.
pub(super) struct Plan {
    pub(super) ledgers: Vec<Rc<LedgerPlan>>,
    pub(super) bookies: usize,
    /// Number of bookies that may be wiped or corrupted without losing an acknowledged entry.
    pub(super) losses_max: usize,
    /// The kinds of faults in this run. Each run uses a subset, because one kind of fault can mask a bug that
    /// another exposes.
    pub(super) faults: Vec<Fault>,
    /// Mean time between faults.
    pub(super) fault_interval: Time,
    /// The time at which faults stop. All actors must finish afterwards.
    pub(super) heals_at: Time,
    /// Share of messages that are lost, per 1000. `doubled` is the share that is duplicated.
    pub(super) lost: u64,
    pub(super) doubled: u64,
    /// Share of messages that are delayed far longer than usual, per 1000.
    pub(super) late: u64,
    /// Timeout of a client's request.
    pub(super) request_timeout: Time,
    /// Number of entries that a recovery reads concurrently.
    pub(super) window: u64,
}

pub(super) struct LedgerPlan {
    pub(super) quorum: Quorum,
    pub(super) entries: u64,
    /// Mean time between appends.
    pub(super) append_interval: Time,
    /// Whether the writer closes the ledger once everything is acknowledged.
    pub(super) closes: bool,
    /// The start time of each recovery.
    pub(super) recoveries: Vec<Time>,
    pub(super) readers: usize,
}

impl Plan {
    pub(super) fn of(random: &dyn Random) -> Self {
        let heals_at = (100 + random.below(400)) * MS;
        let ledgers: Vec<Rc<LedgerPlan>> =
            (0..1 + random.below(3)).map(|_| Rc::new(LedgerPlan::of(random, heals_at))).collect();
        let largest = ledgers.iter().map(|ledger| ledger.quorum.ensemble()).max().unwrap_or(0);
        let weakest = ledgers.iter().map(|ledger| ledger.quorum.ack()).min().unwrap_or(1);
        let often = |one_in: u64| if random.below(one_in) == 0 { 0 } else { random.below(80) };
        Self {
            bookies: largest + SPARE_BOOKIES,
            losses_max: weakest - 1,
            faults: Fault::ALL.into_iter().filter(|_| random.below(5) < 2).collect(),
            fault_interval: (2 + random.below(20)) * MS,
            heals_at,
            lost: often(4),
            doubled: often(3),
            late: often(3),
            request_timeout: (15 + random.below(40)) * MS,
            window: 1 + random.below(8),
            ledgers,
        }
    }
}

impl LedgerPlan {
    fn of(random: &dyn Random, heals_at: Time) -> Self {
        let (ensemble, write, ack) = SIZES[random.below(SIZES.len() as u64) as usize];
        let recoveries = (0..1 + random.below(3)).map(|_| 5 * MS + random.below(heals_at)).collect();
        Self {
            quorum: Quorum::new(ensemble, write, ack).expect("the sizes are valid"),
            entries: 5 + random.below(40),
            append_interval: 200 + random.below(12 * MS),
            closes: random.below(3) == 0,
            recoveries,
            readers: 1 + random.below(2) as usize,
        }
    }
}
