//! Runs a process's replication worker, which repairs under-replicated ledgers one at a time.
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
use crate::protocol::support::Support;
use magnetar_common::bookies::Bookies;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::metadata::{LeaseId, MetadataError, Version};
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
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

/// A replication worker, which locks and repairs under-replicated ledgers one at a time.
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
    jobs: Jobs,
    /// The version that each ledger's mark had when its repair last failed.
    failed_versions: BTreeMap<LedgerId, Version>,
    /// The lock that this worker may hold. After a metadata error it would otherwise stay for the life of the lease.
    held_lock: Option<(LedgerId, LeaseId)>,
    lists: Mutex<BTreeMap<BookieId, Support>>,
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
            jobs: Jobs::default(),
            failed_versions: BTreeMap::new(),
            held_lock: None,
            lists: Mutex::default(),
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
                self.jobs.on_bookies_changed(self.now());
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
                    let due = self.jobs.next_due().map(|due| due.saturating_sub(self.now()));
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
        self.release_lock().await?;
        if self.queue.is_disabled().await? {
            return Ok(ScanOutcome::Disabled);
        }
        let marks = self.queue.marks().await?;
        // A mark is rewritten when something has changed, so an earlier failure no longer says anything.
        for (ledger, (_, version)) in &marks {
            if self.failed_versions.get(ledger).is_some_and(|failed| failed != version) {
                self.failed_versions.remove(ledger);
                self.jobs.done(*ledger);
            }
        }
        let marked = BTreeSet::from_iter(marks.into_keys());
        self.failed_versions.retain(|ledger, _| marked.contains(ledger));
        self.jobs.retain(&marked);
        let now = self.now();
        let mut due: Vec<LedgerId> =
            marked.iter().copied().filter(|ledger| self.jobs.is_due(now, *ledger)).collect();
        // The shuffle keeps workers from all contending for the same ledger.
        self.client.env().random.shuffle(&mut due);
        due.sort_by_key(|ledger| !share.has(*ledger));
        self.jobs.sort(&mut due);
        let mut repaired = 0;
        let mut misses = 0;
        // Counting the waiting ledgers takes time for each of them, so a long pass does it only a hundred times.
        let count_interval = 1 + due.len() / 100;
        for (at, ledger) in due.into_iter().enumerate() {
            let is_foreign = share.is_in_large_cluster() && !share.has(ledger);
            if is_foreign && misses >= MISSES_MAX {
                continue;
            }
            if self.queue.is_disabled().await? {
                return Ok(ScanOutcome::Disabled);
            }
            let lease = self.session.lease().await;
            if self.work_on(ledger, lease).await? {
                repaired += 1
            } else {
                misses += usize::from(is_foreign)
            }
            if at.is_multiple_of(count_interval) {
                self.count_waiting();
            }
        }
        self.count_waiting();
        Ok(ScanOutcome::Completed { marked: marked.len(), repaired })
    }

    fn count_waiting(&self) {
        self.metrics.waiting.set(self.jobs.reasons().count() as u64);
    }

    /// Locks one ledger and attempts to repair it. Returns whether this worker completed the repair.
    async fn work_on(&mut self, ledger: LedgerId, lease: LeaseId) -> Result<bool, MetadataError> {
        // The list of marks may be stale, and reading the mark is cheaper than the two writes that a lock
        // needs.
        if self.queue.get(ledger).await?.is_none() {
            return Ok(false);
        }
        self.held_lock = Some((ledger, lease));
        if !self.queue.lock(ledger, &self.me, self.bytes_per_second, lease).await? {
            self.held_lock = None;
            self.jobs.busy(self.now(), ledger, LOCKED_RETRY_DELAY);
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
                ledger,
                suspects: &mark.replicas,
                draining: &draining,
            };
            let jobs = &mut self.jobs;
            let clock = self.client.env().clock.clone();
            let grace = self.grace;
            let on_plan = |abandoned| {
                if abandoned {
                    jobs.may_recover(clock.now(), ledger, grace)
                } else {
                    jobs.settled(ledger);
                    false
                }
            };
            let begun = clock.now();
            let bytes_before = self.metrics.bytes_written.get();
            let repaired = tokio::select! {
                repaired = repair.run(on_plan) => repaired,
                // Losing the lease releases the lock, so another worker may now repair the ledger.
                () = self.session.lost() => return Ok(false),
            };
            let bytes = self.metrics.bytes_written.get() - bytes_before;
            let time = self.now().saturating_sub(begun);
            if repaired.is_ok() && bytes > 0 && time >= MEASURED_TIME_MIN {
                self.bytes_per_second = (bytes as f64 / time.as_secs_f64()) as u64;
            }
            match repaired {
                // The drain requests changed during the repair, so the mark stays and the ledger is checked
                // again immediately.
                Ok(RepairOutcome::Complete) if self.has_draining_changed(&draining).await? => {
                    self.jobs.done(ledger)
                }
                Ok(RepairOutcome::Complete) => {
                    crash_points::reached(CrashPoint::LedgerRepaired).await;
                    if self.queue.unmark(ledger, version).await? {
                        self.metrics.ledgers_replicated.add(1);
                    }
                    self.metrics.rereplicated.add(1);
                    is_repaired = true;
                    self.jobs.done(ledger);
                }
                Ok(RepairOutcome::Open) => {}
                Err(error) => {
                    self.failed_versions.insert(ledger, version);
                    self.schedule_retry(ledger, &error);
                }
            }
        }
        self.release_lock().await.map(|()| is_repaired)
    }

    async fn release_lock(&mut self) -> Result<(), MetadataError> {
        if let Some((ledger, lease)) = self.held_lock {
            self.queue.unlock(ledger, lease).await?;
            self.held_lock = None;
        }
        Ok(())
    }

    /// Returns whether the set of draining bookies has changed since the repair started. If so, the repair
    /// may have copied entries to a bookie that is now draining.
    async fn has_draining_changed(&self, draining: &[BookieId]) -> Result<bool, MetadataError> {
        Ok(!drain::draining(self.client.metadata_store()).await?.iter().eq(draining))
    }

    fn schedule_retry(&mut self, ledger: LedgerId, error: &RepairError) {
        let pause = self.jobs.failed(self.client.env().clock.now(), ledger, error.to_string());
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
