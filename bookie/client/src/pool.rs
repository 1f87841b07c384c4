//! Manages the connections to the bookies, and tracks each bookie's failures, latency and support for batch
//! reads.

use crate::connection::{AddTimes, Connection, Context, Load};
use crate::protocol::hedged::Speculation;
use crate::protocol::slow_bookies::{SlowBookies, SlowConfig};
use crate::protocol::support::Support;
use crate::repeated_payload::LastPayload;
use magnetar_common::collections::HashMap;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Time for which a bookie is avoided after a failure, unless it registers again. A dead bookie's
/// registration expires within this time.
const AVOID_AFTER_FAILURE: Duration = Duration::from_secs(30);

/// Number of worker threads that one lane can keep busy, and the maximum number of lanes.
const WORKERS_PER_LANE: usize = 2;
const LANES_MAX: usize = 16;

/// A connection pool with two connections per bookie and lane. One carries adds and recovery requests, and keeps a
/// ledger's requests in order. The other carries reads, so that writers are not affected by large responses
/// or by old bookies that close the connection on a batch read.
///
/// One task serves a connection at each end, so a large machine spreads its ledgers over several lanes.
#[derive(Clone)]
pub(crate) struct Pool {
    shared: Arc<Shared>,
}

/// A weak reference to a [`Pool`], which does not keep the pool alive.
pub(crate) struct WeakPool(Weak<Shared>);

struct Shared {
    /// The context of each lane. They differ in their counters of the bytes in flight.
    lanes: Vec<Context>,
    /// The connections and health of each bookie. The map is bounded by the number of bookies in the
    /// ensembles of the ledgers in use.
    members: Mutex<HashMap<BookieId, BookieState>>,
    slow: Mutex<SlowBookies<BookieId>>,
    /// A counter that is incremented to make writers check their ensembles, for example when a bookie is
    /// quarantined or readmitted.
    slow_version: watch::Sender<u64>,
    /// Whether an entry was sent since the last latency window.
    active: AtomicBool,
    wake: Arc<Notify>,
    single_reads: Mutex<Speculation>,
    batch_reads: Mutex<Speculation>,
    last_payload: LastPayload,
}

struct BookieState {
    /// The connections of each lane.
    adds: Vec<Connection>,
    reads: Vec<Option<Connection>>,
    failed: Option<Failure>,
    batches: Support,
    /// The add latency counters at the end of the previous window.
    times: AddTimes,
}

/// The time of a bookie's last failure, and the bookie's registration at that time.
#[derive(Clone, Copy)]
struct Failure {
    at: Duration,
    registration: Option<u64>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // The latency monitor task must wake up to notice that the pool is gone and exit.
        self.wake.notify_one();
    }
}

impl Pool {
    pub(crate) fn new(context: Context, slow: SlowConfig) -> Self {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let mut lanes = Vec::new();
        for _ in 0..(workers / WORKERS_PER_LANE).clamp(1, LANES_MAX) {
            lanes.push(Context { load: Arc::new(context.load.with_same_limit()), ..context.clone() });
        }
        Self {
            shared: Arc::new(Shared {
                lanes,
                members: Mutex::default(),
                last_payload: LastPayload::default(),
                slow: Mutex::new(SlowBookies::new(slow)),
                slow_version: watch::Sender::new(0),
                active: AtomicBool::new(false),
                wake: Arc::new(Notify::new()),
                single_reads: Mutex::default(),
                batch_reads: Mutex::default(),
            }),
        }
    }

    /// Returns the bookie's connection for a ledger's adds and fencing reads.
    pub(crate) fn get(&self, bookie: &BookieId, ledger: LedgerId) -> Connection {
        self.with_member(bookie, |member| member.adds[self.lane_of(ledger)].clone())
    }

    /// Returns the bookie's connection for a ledger's plain (non-fencing) reads, and creates it on first use.
    pub(crate) fn reading(&self, bookie: &BookieId, ledger: LedgerId) -> Connection {
        let lane = self.lane_of(ledger);
        let open = || Connection::open(bookie.clone(), self.shared.lanes[lane].clone());
        self.with_member(bookie, |member| member.reads[lane].get_or_insert_with(open).clone())
    }

    fn lane_of(&self, ledger: LedgerId) -> usize {
        // Topics and cursors often take ids in turns, so the remainder of the id itself would leave lanes idle.
        let mixed = ledger.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        ((mixed * self.shared.lanes.len() as u64) >> 32) as usize
    }

    /// Returns the context for requests that do not use the pool's connections.
    pub(crate) fn context(&self) -> &Context {
        &self.shared.lanes[0]
    }

    /// Returns the counter of the bytes that the writers in a ledger's lane have in flight.
    pub(crate) fn load(&self, ledger: LedgerId) -> Arc<Load> {
        self.shared.lanes[self.lane_of(ledger)].load.clone()
    }

    /// Records that an add to the bookie failed or that the bookie did not respond.
    pub(crate) fn note_failure(&self, bookie: &BookieId) {
        let failed = Failure { at: self.now(), registration: self.registration(bookie) };
        self.with_member(bookie, |member| member.failed = Some(failed));
    }

    /// Returns whether the bookie has failed recently or is quarantined as slow.
    pub(crate) fn is_distrusted(&self, bookie: &BookieId) -> bool {
        self.has_failed(bookie) || self.slow().is_quarantined(bookie)
    }

    /// Returns whether the bookie has failed recently and has not restarted since.
    pub(crate) fn has_failed(&self, bookie: &BookieId) -> bool {
        let now = self.now();
        let failed = self.members().get(bookie).and_then(|member| member.failed);
        let recent = failed.filter(|failed| now < failed.at + AVOID_AFTER_FAILURE);
        recent.is_some_and(|failed| failed.registration == self.registration(bookie))
    }

    fn registration(&self, bookie: &BookieId) -> Option<u64> {
        self.context().directory.now().registration(bookie)
    }

    /// Runs a closure that reads or updates whether the bookie supports batch reads.
    pub(crate) fn batches<T>(&self, bookie: &BookieId, access: impl FnOnce(&mut Support) -> T) -> T {
        self.with_member(bookie, |member| access(&mut member.batches))
    }

    /// Locks the latency statistics that decide when a read is hedged. Batch reads and single-entry reads
    /// have separate statistics.
    pub(crate) fn speculation(&self, batch: bool) -> MutexGuard<'_, Speculation> {
        let speculation = if batch { &self.shared.batch_reads } else { &self.shared.single_reads };
        speculation.lock()
    }

    /// Locks the slow-bookie detector. Callers must hold the lock only briefly.
    pub(crate) fn slow(&self) -> MutexGuard<'_, SlowBookies<BookieId>> {
        self.shared.slow.lock()
    }

    /// Returns a receiver that changes whenever writers should check their ensembles for slow bookies.
    pub(crate) fn slow_version(&self) -> watch::Receiver<u64> {
        self.shared.slow_version.subscribe()
    }

    /// Notifies all writers to check their ensembles for slow bookies.
    pub(crate) fn notify_slow_change(&self) {
        self.shared.slow_version.send_modify(|version| *version += 1);
    }

    /// Records that an entry was sent, and wakes the latency monitor if it is idle.
    pub(crate) fn note_activity(&self) {
        // The load keeps all threads from writing to the same cache line for each entry.
        if !self.shared.active.load(Ordering::Relaxed) && !self.shared.active.swap(true, Ordering::Relaxed) {
            self.shared.wake.notify_one();
        }
    }

    pub(crate) fn last_payload(&self) -> &LastPayload {
        &self.shared.last_payload
    }

    /// Returns whether any entry was sent since the previous call.
    pub(crate) fn take_activity(&self) -> bool {
        self.shared.active.swap(false, Ordering::Relaxed)
    }

    /// Returns the add latency of each bookie that had adds since the previous call. The latency is the mean
    /// response time, or the time that pending adds have waited for a response if that is longer.
    pub(crate) fn take_latencies(&self) -> Vec<(BookieId, Duration)> {
        let now = self.now();
        let mut latencies = Vec::new();
        for (bookie, member) in self.members().iter_mut() {
            let times =
                member.adds.iter().map(Connection::add_times).fold(AddTimes::default(), AddTimes::and);
            let answered = times.answered - member.times.answered;
            let took = times.took.saturating_sub(member.times.took);
            member.times = times;
            let mean = u32::try_from(answered).ok().and_then(|answered| took.checked_div(answered));
            let waited = times.waiting_since.map(|since| now.saturating_sub(since));
            latencies.extend(mean.max(waited).map(|latency| (bookie.clone(), latency)));
        }
        latencies
    }

    /// Returns a weak reference to the pool, and a `Notify` that fires when the pool becomes active or is
    /// dropped.
    pub(crate) fn downgrade(&self) -> (WeakPool, Arc<Notify>) {
        (WeakPool(Arc::downgrade(&self.shared)), self.shared.wake.clone())
    }

    fn now(&self) -> Duration {
        self.context().env.clock.now()
    }

    fn members(&self) -> MutexGuard<'_, HashMap<BookieId, BookieState>> {
        self.shared.members.lock()
    }

    fn with_member<T>(&self, bookie: &BookieId, access: impl FnOnce(&mut BookieState) -> T) -> T {
        let lanes = &self.shared.lanes;
        let fresh = || BookieState {
            adds: lanes.iter().map(|context| Connection::open(bookie.clone(), context.clone())).collect(),
            reads: vec![None; lanes.len()],
            failed: None,
            batches: Support::default(),
            times: AddTimes::default(),
        };
        access(self.members().entry_ref(bookie).or_insert_with(fresh))
    }
}

impl WeakPool {
    /// Returns the pool, or `None` if it has been dropped.
    pub(crate) fn upgrade(&self) -> Option<Pool> {
        Some(Pool { shared: self.0.upgrade()? })
    }
}
