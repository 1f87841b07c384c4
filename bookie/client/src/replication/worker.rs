//! Runs a process's replication worker, which repairs large under-replicated ledgers one at a time, and small ones together.
//!
//! The worker starts with the ledgers in its own [`WorkShare`], and then helps with those of other workers.

use super::Settings;
use super::copy::CopyError;
use super::drain;
use super::jobs::Jobs;
use super::metrics::Metrics;
use super::queue::Queue;
use super::repair::{Repair, RepairError, RepairOutcome};
use super::session::Session;
use super::share::WorkShare;
use crate::client::Client;
use crate::info::EntryLister;
use crate::metadata;
use crate::protocol::support::Support;
use futures::future::join_all;
use magnetar_common::bookies::Bookies;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::metadata::{LeaseId, MetadataError, Version};
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use magnetar_proto_bookkeeper::underreplication::Mark;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum interval between scans of the under-replicated ledgers, even if the watch reports no change.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before retrying a ledger that another worker has locked.
const LOCKED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of unsuccessful attempts per scan on ledgers in other workers' shares. The limit applies
/// only in large clusters.
const MISSES_MAX: usize = 2;
/// Delay before a retry after a metadata store error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Minimum duration of a repair whose rate is a useful estimate for the next ones.
const MEASURED_TIME_MIN: Duration = Duration::from_millis(500);

/// Maximum number of small ledgers that are repaired concurrently. Their time goes to round trips and syncs, which they share.
const SMALL_LEDGERS_MAX: usize = 16;
/// Maximum length of a small ledger. Together they take no more memory than the copy of a large one.
const SMALL_LEDGER_BYTES_MAX: u64 = 256 << 10;

/// A replication worker, which locks and repairs under-replicated ledgers.
pub(crate) struct Worker {
    client: Client,
    queue: Queue,
    me: BookieId,
    pub(crate) session: Session,
    metrics: Arc<Metrics>,
    /// The throttle for the bytes that this worker copies.
    limiter: Mutex<RateLimiter>,
    /// The expected copy rate: the limit at first, and then the rate of the last large repair.
    bytes_per_second: u64,
    /// Time that the writer of an open ledger gets to replace a lost bookie before the worker recovers the
    /// ledger.
    grace: Duration,
    jobs: Mutex<Jobs>,
    /// The version that each ledger's mark had when its repair last failed.
    failed_versions: Mutex<BTreeMap<LedgerId, Version>>,
    /// The locks that this worker may hold. After a metadata error they would otherwise stay for the life of the lease.
    held_locks: Mutex<BTreeMap<LedgerId, LeaseId>>,
    lists: Mutex<BTreeMap<BookieId, Support>>,
    lister: EntryLister,
}

impl Worker {
    pub(crate) fn new(
        client: &Client,
        queue: Queue,
        me: BookieId,
        metrics: Arc<Metrics>,
        settings: &Settings,
    ) -> Self {
        let session =
            Session::new(client.metadata_store().clone(), client.env().clock.clone(), settings.lease_ttl);
        Self {
            client: client.clone(),
            queue,
            me,
            session,
            metrics,
            limiter: Mutex::new(settings.limiter()),
            bytes_per_second: settings.copy_bytes_per_second,
            grace: settings.open_ledger_grace,
            jobs: Mutex::default(),
            failed_versions: Mutex::default(),
            held_locks: Mutex::default(),
            lists: Mutex::default(),
            lister: EntryLister::default(),
        }
    }

    /// Repairs ledgers until cancelled. Cancelling a repair is safe, and its lock is released when the lease
    /// ends.
    pub(crate) async fn run(&mut self) {
        let directory = self.client.directory().clone();
        let mut bookies = directory.now();
        loop {
            // The bookies are compared on every iteration, so that a change is noticed regardless of what
            // woke the loop.
            let before = std::mem::replace(&mut bookies, directory.now());
            if before != bookies {
                self.jobs.lock().on_bookies_changed(self.now());
            }
            let share = WorkShare::of(&self.me, &bookies);
            // In a large cluster, watches would send every mark and lock event to every worker, so the
            // workers poll instead.
            if share.is_in_large_cluster() {
                self.poll_marks(share, &bookies).await
            } else {
                self.watch_marks(share, &bookies).await
            }
        }
    }

    /// Processes the under-replicated ledgers once, and then sleeps for this worker's polling interval.
    async fn poll_marks(&mut self, share: WorkShare, bookies: &Bookies) {
        let begun = self.now();
        let stuck = match self.scan(share).await {
            Some(ScanOutcome::Completed { marked, repaired: 0 }) => marked,
            _ => 0,
        };
        // The jitter spreads out workers that started at the same time.
        let percent = 50 + self.client.env().random.below(100) as u32;
        let turn = |stuck| {
            self.clock_sleep((begun + share.poll_interval(stuck) * percent / 100).saturating_sub(self.now()))
        };
        tokio::select! {
            () = turn(stuck) => {}
            () = self.client.directory().changed_from(bookies) => turn(0).await,
        }
    }

    /// Processes the under-replicated ledgers whenever a mark changes or a retry is due. Returns when the set
    /// of bookies changes or the watch ends.
    async fn watch_marks(&mut self, share: WorkShare, bookies: &Bookies) {
        let mut watch = self.queue.watch();
        loop {
            let due = match self.scan(share).await {
                Some(ScanOutcome::Completed { .. }) => {
                    let due = self.jobs.lock().next_due().map(|due| due.saturating_sub(self.now()));
                    due.unwrap_or(SCAN_INTERVAL).clamp(Duration::from_millis(10), SCAN_INTERVAL)
                }
                Some(ScanOutcome::Disabled) => SCAN_INTERVAL,
                None => Duration::ZERO,
            };
            tokio::select! {
                biased;
                () = self.client.directory().changed_from(bookies) => return,
                event = watch.next() => if event.is_none() { return self.clock_sleep(RETRY_DELAY).await },
                () = self.clock_sleep(due) => {}
            }
            // Marks arrive in bursts, so the pending events are drained and handled by a single scan.
            while let Some(Some(_)) = futures::FutureExt::now_or_never(watch.next()) {}
        }
    }

    /// Processes the under-replicated ledgers once. After a metadata error, logs it, sleeps for the retry
    /// delay and returns `None`.
    async fn scan(&mut self, share: WorkShare) -> Option<ScanOutcome> {
        let outcome = self.repair_due_ledgers(share).await;
        if !matches!(outcome, Ok(ScanOutcome::Completed { repaired: 1.., .. })) {
            // A worker that has nothing to repair closes its connections.
            self.lister = EntryLister::default();
        }
        if let Err(error) = &outcome {
            tracing::warn!(%error, "could not process the under-replicated ledgers; retrying");
            self.clock_sleep(RETRY_DELAY).await;
        }
        outcome.ok()
    }

    fn now(&self) -> Duration {
        self.client.env().clock.now()
    }

    fn clock_sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<> {
        self.client.env().clock.sleep(duration)
    }

    /// Attempts to repair each under-replicated ledger that is not in backoff.
    async fn repair_due_ledgers(&mut self, share: WorkShare) -> Result<ScanOutcome, MetadataError> {
        let held = self.held_locks.get_mut().clone();
        for (ledger, lease) in held {
            self.unlock(ledger, lease).await?;
        }
        if self.queue.is_disabled().await? {
            return Ok(ScanOutcome::Disabled);
        }
        let marks = self.queue.marks().await?;
        let marked = marks.len();
        let due = self.due_ledgers(marks, share);
        let mut repaired = 0;
        let mut misses = 0;
        // Counting the waiting ledgers takes time for each of them, so a long pass does it only a hundred times.
        let count_interval = 1 + due.len() / (100 * SMALL_LEDGERS_MAX);
        let is_foreign = |ledger: LedgerId| share.is_in_large_cluster() && !share.has(ledger);
        for (at, chunk) in due.chunks(SMALL_LEDGERS_MAX).enumerate() {
            let own = Vec::from_iter(chunk.iter().copied().filter(|ledger| !is_foreign(*ledger)));
            let mut groups = self.grouped(own).await;
            for ledger in chunk {
                if is_foreign(*ledger) {
                    groups.push(vec![*ledger]);
                }
            }
            for group in groups {
                let is_helping = is_foreign(group[0]);
                if is_helping && misses >= MISSES_MAX {
                    continue;
                }
                if self.queue.is_disabled().await? {
                    return Ok(ScanOutcome::Disabled);
                }
                let completed = self.repair_together(&group).await?;
                repaired += completed;
                misses += usize::from(is_helping && completed == 0);
                if at.is_multiple_of(count_interval) {
                    self.count_waiting();
                }
            }
        }
        self.count_waiting();
        Ok(ScanOutcome::Completed { marked, repaired })
    }

    /// Returns the marked ledgers that are not in backoff, in the order of their repairs.
    fn due_ledgers(&mut self, marks: BTreeMap<LedgerId, (Mark, Version)>, share: WorkShare) -> Vec<LedgerId> {
        let now = self.now();
        let jobs = self.jobs.get_mut();
        let failed_versions = self.failed_versions.get_mut();
        // A mark is rewritten when something has changed, so an earlier failure no longer says anything.
        for (ledger, (_, version)) in &marks {
            if failed_versions.get(ledger).is_some_and(|failed| failed != version) {
                failed_versions.remove(ledger);
                jobs.done(*ledger);
            }
        }
        let marked = BTreeSet::from_iter(marks.into_keys());
        failed_versions.retain(|ledger, _| marked.contains(ledger));
        jobs.retain(&marked);
        let mut due = Vec::from_iter(marked.into_iter().filter(|ledger| jobs.is_due(now, *ledger)));
        // The shuffle keeps workers from all contending for the same ledger.
        self.client.env().random.shuffle(&mut due);
        due.sort_by_key(|ledger| !share.has(*ledger));
        jobs.sort(&mut due);
        due
    }

    /// Divides ledgers into groups that are repaired together: one for each that may be large, and then one of all others.
    async fn grouped(&self, ledgers: Vec<LedgerId>) -> Vec<Vec<LedgerId>> {
        let mut checks = Vec::new();
        for ledger in &ledgers {
            checks.push(self.is_small(*ledger));
        }
        let answers = join_all(checks).await;
        let mut groups = Vec::new();
        let mut small = Vec::new();
        for (ledger, is_small) in ledgers.into_iter().zip(answers) {
            if is_small {
                small.push(ledger);
            } else {
                groups.push(vec![ledger]);
            }
        }
        if !small.is_empty() {
            groups.push(small);
        }
        groups
    }

    /// Returns false if the size is unknown. The repair reports the reason.
    async fn is_small(&self, ledger: LedgerId) -> bool {
        let Ok(current) = metadata::read(self.client.metadata_store(), ledger).await else { return false };
        matches!(current.metadata.state, LedgerState::Closed { length, .. } if length <= SMALL_LEDGER_BYTES_MAX)
    }

    /// Works on the ledgers concurrently, and returns the number of completed repairs. An error cancels none of them.
    async fn repair_together(&mut self, ledgers: &[LedgerId]) -> Result<usize, MetadataError> {
        let lease = self.session.lease().await;
        let begun = self.now();
        let bytes_before = self.metrics.bytes_written.get();
        // The estimate of the time that is left adds up the rates in all locks.
        let bytes_per_second = self.bytes_per_second / ledgers.len() as u64;
        let mut attempts = Vec::new();
        for ledger in ledgers {
            attempts.push(self.work_on(*ledger, lease, bytes_per_second));
        }
        let outcomes = join_all(attempts).await;
        let mut completed = 0;
        for outcome in outcomes {
            completed += usize::from(outcome?);
        }
        let bytes = self.metrics.bytes_written.get() - bytes_before;
        let time = self.now().saturating_sub(begun);
        if completed > 0 && bytes > 0 && time >= MEASURED_TIME_MIN {
            self.bytes_per_second = (bytes as f64 / time.as_secs_f64()) as u64;
        }
        Ok(completed)
    }

    fn count_waiting(&self) {
        self.metrics.waiting.set(self.jobs.lock().reasons().count() as u64);
    }

    /// Locks one ledger and attempts to repair it. Returns whether this worker completed the repair.
    async fn work_on(
        &self,
        ledger: LedgerId,
        lease: LeaseId,
        bytes_per_second: u64,
    ) -> Result<bool, MetadataError> {
        // The list of marks may be stale, and reading the mark is cheaper than the two writes that a lock
        // needs.
        if self.queue.get(ledger).await?.is_none() {
            return Ok(false);
        }
        self.held_locks.lock().insert(ledger, lease);
        if !self.queue.lock(ledger, &self.me, bytes_per_second, lease).await? {
            self.held_locks.lock().remove(&ledger);
            self.jobs.lock().busy(self.now(), ledger, LOCKED_RETRY_DELAY);
            return Ok(false);
        }
        let mut is_repaired = false;
        // The mark is read again under the lock, because another worker may have just finished the repair.
        if let Some((mark, version)) = self.queue.get(ledger).await? {
            let draining = drain::draining(self.client.metadata_store()).await?;
            let draining: Vec<BookieId> = draining.into_iter().collect();
            // The auditor may notice a lost bookie before this process does, so the registrations are
            // refreshed. Otherwise a bookie that is shutting down but still responding would appear healthy,
            // and the mark would be removed.
            let known = self.client.directory().now();
            let is_gone = |name: &String| BookieId::new(name).is_ok_and(|id| !known.is_registered(&id));
            if mark.replicas.is_empty() || !mark.replicas.iter().all(is_gone) {
                self.client.directory().refresh().await?;
            }
            let repair = Repair {
                client: &self.client,
                metrics: &self.metrics,
                limiter: &self.limiter,
                lists: &self.lists,
                lister: &self.lister,
                ledger,
                suspects: &mark.replicas,
                draining: &draining,
            };
            let on_plan = |abandoned| {
                if abandoned {
                    self.jobs.lock().may_recover(self.now(), ledger, self.grace)
                } else {
                    self.jobs.lock().settled(ledger);
                    false
                }
            };
            let repaired = tokio::select! {
                repaired = repair.run(on_plan) => repaired,
                // Losing the lease releases the lock, so another worker may now repair the ledger.
                () = self.session.lost() => return Ok(false),
            };
            match repaired {
                // The drain requests changed during the repair, so the mark stays and the ledger is checked
                // again immediately.
                Ok(RepairOutcome::Complete) if self.has_draining_changed(&draining).await? => {
                    self.jobs.lock().done(ledger);
                }
                Ok(RepairOutcome::Complete) => {
                    crash_points::reached(CrashPoint::LedgerRepaired).await;
                    if self.queue.unmark(ledger, version).await? {
                        self.metrics.ledgers_replicated.add(1);
                    }
                    self.metrics.rereplicated.add(1);
                    is_repaired = true;
                    self.jobs.lock().done(ledger);
                }
                Ok(RepairOutcome::Open) => {}
                Err(error) => {
                    self.failed_versions.lock().insert(ledger, version);
                    self.schedule_retry(ledger, &error);
                }
            }
        }
        self.unlock(ledger, lease).await.map(|()| is_repaired)
    }

    async fn unlock(&self, ledger: LedgerId, lease: LeaseId) -> Result<(), MetadataError> {
        self.queue.unlock(ledger, lease).await?;
        self.held_locks.lock().remove(&ledger);
        Ok(())
    }

    /// Returns whether the set of draining bookies has changed since the repair started. If so, the repair
    /// may have copied entries to a bookie that is now draining.
    async fn has_draining_changed(&self, draining: &[BookieId]) -> Result<bool, MetadataError> {
        Ok(!drain::draining(self.client.metadata_store()).await?.iter().eq(draining))
    }

    fn schedule_retry(&self, ledger: LedgerId, error: &RepairError) {
        let pause = self.jobs.lock().failed(self.client.env().clock.now(), ledger, error.to_string());
        self.metrics.rereplication_failed.add(1);
        self.metrics.deferred.add(1);
        match error {
            RepairError::Copy(CopyError::Unreadable { .. }) => {
                tracing::error!(%ledger, %error, ?pause, "could not re-replicate a ledger because an entry has no readable replica; retrying. \
                     Bring back a bookie or disk that has the entry, or run `magnetar admin bookies accept-loss`");
            }
            _ => {
                tracing::warn!(%ledger, %error, ?pause, "could not re-replicate a ledger; retrying after a backoff")
            }
        }
    }
}

/// The outcome of one pass over the under-replicated ledgers.
enum ScanOutcome {
    /// The pass finished. `marked` ledgers were under-replicated, and this worker repaired `repaired` of
    /// them.
    Completed { marked: usize, repaired: usize },
    /// An operator has disabled re-replication for the cluster.
    Disabled,
}
