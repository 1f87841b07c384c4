//! The worker of one process: takes marked ledgers, one at a time, and repairs them.
//!
//! It begins with its own [`Share`], and then helps with those of others.

use super::Settings;
use super::copy::CopyError;
use super::drain;
use super::jobs::Jobs;
use super::metrics::Metrics;
use super::queue::Queue;
use super::repair::{Repair, RepairError, Repaired};
use super::session::Session;
use super::share::Share;
use crate::client::Client;
use crate::protocol::support::Support;
use magnetar_common::bookies::Bookies;
use magnetar_common::metadata::{LeaseId, MetadataError};
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Marks are looked through at least so often, whatever the watch says.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// Pause before a ledger is tried again that another worker has locked.
const BUSY_PAUSE: Duration = Duration::from_secs(10);
/// One of many workers leaves the shares of others to them after so many tries in vain.
const MISSES_MAX: usize = 2;
/// After the metadata store failed.
const RETRY: Duration = Duration::from_secs(2);

/// See the module.
pub(crate) struct Worker {
    client: Client,
    queue: Queue,
    me: BookieId,
    pub(crate) session: Session,
    metrics: Arc<Metrics>,
    /// Limits the rate of copying.
    limiter: Mutex<RateLimiter>,
    /// How long the writer of an open ledger has to leave a lost bookie by itself.
    grace: Duration,
    jobs: Jobs,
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
            grace: settings.open_ledger_grace,
            jobs: Jobs::default(),
            lists: Mutex::default(),
        }
    }

    /// Works until cancelled. A cancelled repair has done no harm; its lock ends with the lease.
    pub(crate) async fn run(&mut self) {
        let directory = self.client.directory().clone();
        let mut bookies = directory.now();
        loop {
            // Whatever woke this: what has changed must be noticed by the next look.
            let before = std::mem::replace(&mut bookies, directory.now());
            if before != bookies {
                self.jobs.on_bookies_changed(self.now());
            }
            let share = Share::of(&self.me, &bookies);
            // Every mark and lock would be sent to each of many workers: they look in turns instead.
            match share.is_one_of_many() {
                true => self.take_turn(share, &bookies).await,
                false => self.follow(share, &bookies).await,
            }
        }
    }

    /// Looks through the marks once, and waits for its next turn.
    async fn take_turn(&mut self, share: Share, bookies: &Bookies) {
        let begun = self.now();
        let stuck = match self.look(share).await {
            Some(Looked::Through { marked, repaired: 0 }) => marked,
            _ => 0,
        };
        // Workers that have started together drift apart.
        let percent = 50 + self.client.env().random.below(100) as u32;
        let turn = |stuck| {
            self.clock_sleep((begun + share.look_interval(stuck) * percent / 100).saturating_sub(self.now()))
        };
        tokio::select! {
            () = turn(stuck) => {}
            () = self.client.directory().changed_from(bookies) => turn(0).await,
        }
    }

    /// Looks through the marks whenever one changes or is due, until there are other bookies.
    async fn follow(&mut self, share: Share, bookies: &Bookies) {
        let mut watch = self.queue.watch();
        loop {
            let due = match self.look(share).await {
                Some(Looked::Through { .. }) => {
                    let due = self.jobs.next_due().map(|due| due.saturating_sub(self.now()));
                    due.unwrap_or(LOOK_INTERVAL).clamp(Duration::from_millis(10), LOOK_INTERVAL)
                }
                Some(Looked::Disabled) => LOOK_INTERVAL,
                None => Duration::ZERO,
            };
            tokio::select! {
                biased;
                () = self.client.directory().changed_from(bookies) => return,
                event = watch.next() => if event.is_none() { return self.clock_sleep(RETRY).await },
                () = self.clock_sleep(due) => {}
            }
            // Marks come in bursts; whatever has gathered is seen by the same look.
            while let Some(Some(_)) = futures::FutureExt::now_or_never(watch.next()) {}
        }
    }

    /// `None` after a failure and a pause.
    async fn look(&mut self, share: Share) -> Option<Looked> {
        let looked = self.look_through(share).await;
        if let Err(error) = &looked {
            tracing::warn!(%error, "cannot look for ledgers that lack copies");
            self.clock_sleep(RETRY).await;
        }
        looked.ok()
    }

    fn now(&self) -> Duration {
        self.client.env().clock.now()
    }

    fn clock_sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<> {
        self.client.env().clock.sleep(duration)
    }

    /// Tries the marked ledgers whose time has come.
    async fn look_through(&mut self, share: Share) -> Result<Looked, MetadataError> {
        if self.queue.is_disabled().await? {
            return Ok(Looked::Disabled);
        }
        let marked = self.queue.all().await?;
        self.jobs.retain(&marked);
        let now = self.now();
        let mut due: Vec<LedgerId> =
            marked.iter().copied().filter(|ledger| self.jobs.is_due(now, *ledger)).collect();
        // Workers that all began with the same ledger would wait for each other.
        self.client.env().random.shuffle(&mut due);
        due.sort_by_key(|ledger| !share.has(*ledger));
        self.jobs.sort(&mut due);
        let (mut repaired, mut misses) = (0, 0);
        for ledger in due {
            let is_foreign = share.is_one_of_many() && !share.has(ledger);
            if is_foreign && misses >= MISSES_MAX {
                continue;
            }
            if self.queue.is_disabled().await? {
                return Ok(Looked::Disabled);
            }
            let lease = self.session.lease().await;
            match self.work_on(ledger, lease).await? {
                true => repaired += 1,
                false => misses += usize::from(is_foreign),
            }
            self.metrics.waiting.set(self.jobs.reasons().count() as u64);
        }
        Ok(Looked::Through { marked: marked.len(), repaired })
    }

    /// Whether it was repaired here.
    async fn work_on(&mut self, ledger: LedgerId, lease: LeaseId) -> Result<bool, MetadataError> {
        // The list may be old, and a lock takes two writes.
        if self.queue.get(ledger).await?.is_none() {
            return Ok(false);
        }
        if !self.queue.lock(ledger, &self.me, lease).await? {
            self.jobs.busy(self.now(), ledger, BUSY_PAUSE);
            return Ok(false);
        }
        let mut is_repaired = false;
        // Read under the lock: an older one may be done already.
        if let Some((mark, version)) = self.queue.get(ledger).await? {
            let draining = drain::draining(self.client.metadata_store()).await?;
            let draining: Vec<BookieId> = draining.into_iter().collect();
            // The auditor may know of a lost bookie before this process does. A stopping bookie still answers
            // for a while, and the mark would be removed because its copies look sound.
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
            let (jobs, clock, grace) = (&mut self.jobs, self.client.env().clock.clone(), self.grace);
            let on_plan = |abandoned| match abandoned {
                true => jobs.may_recover(clock.now(), ledger, grace),
                false => {
                    jobs.settled(ledger);
                    false
                }
            };
            let repaired = tokio::select! {
                repaired = repair.run(on_plan) => repaired,
                // Another worker may take the ledger now.
                () = self.session.lost() => return Ok(false),
            };
            match repaired {
                // The mark stays, and the ledger is due at once.
                Ok(Repaired::Complete) if self.is_changed(&draining).await? => self.jobs.done(ledger),
                Ok(Repaired::Complete) => {
                    if self.queue.unmark(ledger, version).await? {
                        self.metrics.ledgers_replicated.add(1);
                    }
                    self.metrics.rereplicated.add(1);
                    is_repaired = true;
                    self.jobs.done(ledger);
                }
                Ok(Repaired::Open) => {}
                Err(error) => self.put_off(ledger, &error),
            }
        }
        self.queue.unlock(ledger, lease).await.map(|()| is_repaired)
    }

    /// Whether operators want other bookies emptied than when a repair began: it may have put its copies on one of them.
    async fn is_changed(&self, draining: &[BookieId]) -> Result<bool, MetadataError> {
        Ok(!drain::draining(self.client.metadata_store()).await?.iter().eq(draining))
    }

    fn put_off(&mut self, ledger: LedgerId, error: &RepairError) {
        let pause = self.jobs.failed(self.client.env().clock.now(), ledger, error.to_string());
        self.metrics.rereplication_failed.add(1);
        self.metrics.deferred.add(1);
        match error {
            RepairError::Copy(CopyError::Unreadable { .. }) => {
                tracing::error!(%ledger, %error, ?pause, "a ledger cannot be given its copies: bring back a bookie that has them");
            }
            _ => tracing::warn!(%ledger, %error, ?pause, "a ledger lacks copies still; trying again"),
        }
    }
}

/// What a look through the marks came to.
enum Looked {
    /// Numbers of ledgers.
    Through { marked: usize, repaired: usize },
    /// An operator has stopped all re-replication.
    Disabled,
}
