//! Runs a rebalance in the auditor when a bookie is clearly below its share.
//!
//! The shares are measured after a bookie has become writable, after an election, and rarely otherwise. Nothing is stored,
//! because a new auditor derives the remaining work from the ledgers' metadata.

use super::{Progress, Rebalance, Settings};
use crate::client::Client;
use crate::replication::metrics::Metrics;
use crate::replication::queue::Queue;
use magnetar_common::bookies::Bookies;
use magnetar_common::metadata::MetadataError;
use std::collections::BTreeMap;
use std::time::Duration;

/// Delay between a bookie's arrival and the measurement. Brokers close their open ledgers ten seconds after an arrival, so
/// those can move too, and bookies that are added together need only one rebalance.
const ARRIVAL_DELAY: Duration = Duration::from_secs(20);
/// Interval between measurements while no bookie is below its share.
const INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);
/// Interval between checks for repairs and for a pause, while a rebalance is due or running.
const GIVE_WAY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between two log lines about the progress.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// A rebalance starts when a bookie lacks this fraction of its share, and goes on until all are within [`TOLERANCE`]. The
/// gap between the two keeps ordinary writes and deletions from starting the next one.
const LACK_MIN: f64 = 0.2;
const TOLERANCE: f64 = 0.05;

/// The auditor's task that gives each bookie its share of the stored data.
pub(in crate::replication) struct AutoRebalance<'a> {
    pub(in crate::replication) client: &'a Client,
    pub(in crate::replication) queue: &'a Queue,
    pub(in crate::replication) metrics: &'a Metrics,
    /// Maximum bytes per second that are copied; 0 means no limit.
    pub(in crate::replication) bytes_per_second: u64,
    /// A bookie that lacks fewer bytes than this starts no rebalance.
    pub(in crate::replication) lack_bytes_min: u64,
}

enum Outcome {
    /// No bookie is clearly below its share.
    Even,
    /// A bookie is still below its share, or that is unknown. Its ledgers may be open, or bound to their racks.
    Uneven,
    /// The rebalance has given way to other work.
    Interrupted,
}

impl AutoRebalance<'_> {
    /// Never returns. Cancel-safe.
    pub(in crate::replication) async fn run(&self) {
        let clock = &self.client.env().clock;
        let directory = self.client.directory();
        let mut known = directory.now();
        let mut interval = ARRIVAL_DELAY;
        let mut due = clock.now() + interval;
        loop {
            tokio::select! {
                biased;
                () = clock.sleep(due.saturating_sub(clock.now())) => {}
                () = directory.changed_from(&known) => {
                    let bookies = directory.now();
                    if has_arrival(&known, &bookies) {
                        interval = ARRIVAL_DELAY;
                        due = due.min(clock.now() + interval);
                    }
                    known = bookies;
                    continue;
                }
            }
            self.wait_for_turn().await;
            interval = match self.attempt().await {
                Outcome::Even => INTERVAL_MAX,
                Outcome::Uneven => (2 * interval).min(INTERVAL_MAX),
                Outcome::Interrupted => ARRIVAL_DELAY,
            };
            due = clock.now() + interval;
        }
    }

    /// Returns whether no ledger may move now, or whether that is unknown. A drain shows as under-replicated ledgers.
    async fn must_give_way(&self) -> bool {
        self.client.is_in_restore_mode()
            || self.queue.is_disabled().await.unwrap_or(true)
            || !self.queue.is_empty().await.unwrap_or(false)
    }

    async fn wait_for_turn(&self) {
        while self.must_give_way().await {
            self.client.env().clock.sleep(ARRIVAL_DELAY).await;
        }
    }

    async fn wait_for_other_work(&self) {
        while !self.must_give_way().await {
            self.client.env().clock.sleep(GIVE_WAY_INTERVAL).await;
        }
    }

    async fn wait_for_restore_mode(&self) {
        let mut restore_mode = self.client.restore_mode().clone();
        _ = restore_mode.wait_for(|is_on| *is_on).await;
    }

    /// Measures the shares, and moves ledgers if a bookie is clearly below its own.
    async fn attempt(&self) -> Outcome {
        let settings =
            Settings { bytes_per_second: self.bytes_per_second, tolerance: TOLERANCE, is_dry_run: false };
        let mut reporter = Reporter { task: self, counted_bytes: 0, logged: None };
        let mut rebalance =
            Rebalance::new(self.client, settings, |progress: &Progress| reporter.report(progress));
        let outcome = tokio::select! {
            biased;
            () = self.wait_for_restore_mode() => Outcome::Interrupted,
            () = self.wait_for_other_work() => Outcome::Interrupted,
            outcome = self.even_out_if_needed(&mut rebalance) => outcome.unwrap_or_else(|error| {
                tracing::warn!(%error, "could not rebalance the bookies; retrying later");
                Outcome::Uneven
            }),
        };
        rebalance.session.end().await;
        self.metrics.rebalance_bytes_left.set(0);
        log_end(&rebalance.progress, &outcome);
        outcome
    }

    async fn even_out_if_needed<R: FnMut(&Progress)>(
        &self,
        rebalance: &mut Rebalance<'_, R>,
    ) -> Result<Outcome, MetadataError> {
        rebalance.measure().await?;
        if self.is_uneven(&rebalance.progress) {
            rebalance.even_out().await?;
        }
        Ok(if self.is_uneven(&rebalance.progress) { Outcome::Uneven } else { Outcome::Even })
    }

    fn is_uneven(&self, progress: &Progress) -> bool {
        progress.usage.has_bookie_below_share(LACK_MIN, self.lack_bytes_min)
    }
}

/// Returns whether a bookie is writable in a pool in which it was not before.
fn has_arrival(before: &Bookies, now: &Bookies) -> bool {
    let before = BTreeMap::from_iter(before.writable());
    now.writable().any(|(id, info)| before.get(id).is_none_or(|known| known.pool != info.pool))
}

/// Publishes the progress of one rebalance.
struct Reporter<'a> {
    task: &'a AutoRebalance<'a>,
    /// The moved bytes that the metric already includes.
    counted_bytes: u64,
    /// The time of the last log line.
    logged: Option<Duration>,
}

impl Reporter<'_> {
    fn report(&mut self, progress: &Progress) {
        let moved_bytes = progress.moved_bytes;
        let bytes_left = progress.usage.excess_bytes();
        self.task.metrics.rebalance_bytes_moved.add(moved_bytes - self.counted_bytes);
        self.task.metrics.rebalance_bytes_left.set(bytes_left);
        self.counted_bytes = moved_bytes;
        let now = self.task.client.env().clock.now();
        if self.logged.is_none_or(|logged| now >= logged + LOG_INTERVAL) {
            self.logged = Some(now);
            tracing::info!(moved_bytes, bytes_left, "moving ledgers to bookies that are below their share");
        }
    }
}

fn log_end(progress: &Progress, outcome: &Outcome) {
    if let Some(error) = &progress.last_failure {
        tracing::warn!(%error, "could not move a ledger to an emptier bookie; it keeps its replicas");
    }
    if progress.moves == 0 {
        return;
    }
    let moved_bytes = progress.moved_bytes;
    match outcome {
        Outcome::Even => tracing::info!(moved_bytes, "the rebalance has finished"),
        Outcome::Uneven => {
            tracing::info!(moved_bytes, "a bookie is still below its share; the rebalance continues later");
        }
        Outcome::Interrupted => tracing::info!(
            moved_bytes,
            "the rebalance has stopped for a repair, a drain, a pause or the restore mode; it continues afterwards"
        ),
    }
}
