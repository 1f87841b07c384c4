//! Compacts entry logs: removes logs without live entries, rewrites logs with few live entries, and merges
//! small logs and the short runs of quiet ledgers. Compaction runs periodically and whenever garbage collection has
//! removed ledgers. It must never drop an entry that it could not read, so a log with an unreadable entry is left
//! unchanged until that entry is restored.

mod choice;
mod freeing;
mod merging;
#[cfg(test)]
mod merging_tests;
mod rewrite;
#[cfg(test)]
mod rewrite_tests;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::crash_points::{self, CrashPoint};
use tokio::sync::Notify;

use self::choice::{small, sparse};
pub(super) use self::freeing::RetiredLogs;
use self::merging::Sweep;
use self::rewrite::{CompactError, Compaction, LogSpace};
use crate::engine::Engine;
use crate::engine::background::{RateLimit, StopSignal, blocking};
use crate::error::FatalError;

/// Interval between periodic compaction passes. They are needed because overwritten entries create dead space
/// without any ledger being deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum delay after each pass, so that ledgers deleted one at a time do not each cause a checkpoint.
const PASS_DELAY: Duration = Duration::from_secs(1);

/// Free space that a rewrite must leave unused. If a quarter of the free space is less than this, that amount
/// is left instead.
const FREE_BYTES_MARGIN: u64 = 16 << 20;

/// Minimum compaction threshold while disk space is low. Logs with a smaller share of live bytes are then
/// rewritten even if the configured threshold is lower.
const LOW_SPACE_LIVE_RATIO: f64 = 0.95;

/// Maximum compaction threshold during a rebalance. Its next moves take more ledgers out of the same logs, so an early
/// rewrite would copy entries that are about to leave.
const REBALANCE_LIVE_RATIO: f64 = 0.1;

/// Time after the last move at which a rebalance counts as finished.
const REBALANCE_QUIET_TIME: Duration = Duration::from_secs(15);

/// An entry log counts as small if it is smaller than the write cache divided by this number. That is an
/// eighth of the size of a busy bookie's logs, which are half the size of the cache.
pub(crate) const SMALL_LOG_DIVISOR: u64 = 16;

/// Maximum number of bytes copied between two checks of the rate limit.
const STEP_BYTES: u64 = crate::entry_log::CHUNK_BYTES as u64;

/// The thresholds and the rate limit of compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// An entry log is rewritten when its share of live bytes is below this ratio.
    pub(crate) live_ratio: f64,
    /// Maximum number of bytes copied per second. 0 disables rewriting.
    pub(crate) bytes_per_second: u64,
    /// Entry logs below this size are merged, even if all their entries are live.
    pub(crate) small_bytes: u64,
    /// Interval between the sweeps that merge short runs.
    pub(crate) sweep_interval: Duration,
}

/// The background task that removes, rewrites and merges entry logs to reclaim space.
pub(crate) struct Compactor<T> {
    pub(crate) engine: Arc<Engine<T>>,
    pub(crate) clock: SharedClock,
    pub(crate) settings: Settings,
    /// Notified when garbage collection has removed ledgers.
    pub(crate) freed: Arc<Notify>,
    pub(crate) stop: StopSignal,
}

impl<T: Send + 'static> Compactor<T> {
    /// Runs compaction passes until stopped. A stop takes effect after the current step, and no file is
    /// accessed afterwards.
    pub(crate) async fn run(self) {
        self.accept_retired_logs();
        self.run_passes().await;
        // This fails only if the runtime is shutting down.
        _ = self.free_retired_logs().await;
    }

    async fn run_passes(&self) {
        let mut unreadable = HashSet::new();
        let mut repaired_ledgers = 0;
        let mut sweep = Sweep::default();
        let mut next_sweep = self.clock.now() + self.settings.sweep_interval;
        while !self.stop.requested() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = self.clock.sleep(CHECK_INTERVAL) => {}
                () = self.stop.wait() => return,
            }
            if repaired_ledgers != self.engine.repaired_ledgers() {
                repaired_ledgers = self.engine.repaired_ledgers();
                unreadable.clear();
            }
            if self.settings.bytes_per_second > 0 && sweep.is_finished() && self.clock.now() >= next_sweep {
                next_sweep = self.clock.now() + self.settings.sweep_interval;
                // This fails only if the runtime is shutting down.
                sweep = blocking(&self.engine, |engine| engine.begin_sweep()).await.unwrap_or_default();
            }
            if let Err(error) = self.pass(&mut unreadable, &mut sweep).await {
                self.engine.fail(error);
                return;
            }
            tokio::select! {
                () = self.clock.sleep(PASS_DELAY) => {}
                () = self.stop.wait() => return,
            }
        }
    }

    /// Removes and rewrites entry logs until no log is worth compacting, and then runs one step of `sweep`. Logs in
    /// `unreadable` are skipped, and newly found unreadable logs are added to it.
    async fn pass(&self, unreadable: &mut HashSet<u64>, sweep: &mut Sweep) -> Result<(), FatalError> {
        let counts = &self.engine.metrics().gc;
        self.wait_for_flush().await;
        let is_low = self.engine.mode().borrow().is_low_on_space();
        let dropped = blocking(&self.engine, |engine| engine.drop_dead_logs()).await??;
        counts.reclaimed_deletion_bytes.add(dropped);
        self.free_retired_logs().await?;
        if is_low {
            // Merging runs needs more space, and keeps their old logs from being rewritten.
            *sweep = Sweep::default();
            // A read-only bookie's write cache never fills up, so flush explicitly to let the journal free
            // its segments.
            blocking(&self.engine, |engine| engine.flush_now()).await??;
        }
        while self.settings.bytes_per_second > 0 && !self.stop.requested() {
            let free_bytes = blocking(&self.engine, |engine| engine.compaction_free_bytes()).await?;
            let free_bytes = free_bytes.unwrap_or(0);
            let free_bytes = free_bytes - FREE_BYTES_MARGIN.min(free_bytes / 4);
            let mut spaces = self.engine.log_spaces();
            spaces.retain(|space| !unreadable.contains(&space.log) && !sweep.is_emptying(space.log));
            let victims = sparse(spaces.clone(), self.live_ratio(is_low), free_bytes);
            let victims = if victims.is_empty() {
                small(spaces, self.settings.small_bytes, free_bytes)
            } else {
                victims
            };
            let begun = self.clock.now();
            if victims.is_empty() {
                if !sweep.is_finished() {
                    let merged = self.merge_runs(sweep, unreadable.clone(), free_bytes).await;
                    if self.record_outcome(begun, merged, unreadable).await? {
                        // The next step follows in the next pass, so that reclaiming space comes first.
                        self.freed.notify_one();
                    }
                }
                return Ok(());
            }
            let rewritten = self.rewrite(victims).await;
            if !self.record_outcome(begun, rewritten, unreadable).await? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Records the result of a rewrite, and frees the logs that it has replaced. Returns whether another rewrite may
    /// follow at once.
    async fn record_outcome(
        &self,
        begun: Duration,
        rewritten: Result<Option<u64>, CompactError>,
        unreadable: &mut HashSet<u64>,
    ) -> Result<bool, FatalError> {
        let counts = &self.engine.metrics().gc;
        counts.compaction.ended(self.clock.now() - begun, &rewritten);
        match rewritten {
            Ok(None) => Ok(false),
            Ok(Some(freed)) => {
                counts.minor_compactions.add(1);
                counts.reclaimed_compaction_bytes.add(freed);
                self.free_retired_logs().await?;
                Ok(true)
            }
            Err(CompactError::Fatal(error)) => Err(error),
            Err(error) => {
                let Some(log) = error.unreadable_log() else {
                    tracing::warn!(%error, "could not compact entry logs; retrying in the next pass");
                    return Ok(false);
                };
                tracing::error!(
                    log,
                    %error,
                    "could not compact an entry log because part of it is unreadable; skipping that log until its \
                     entries are restored"
                );
                self.engine.findings.suspect(log);
                unreadable.insert(log);
                Ok(true)
            }
        }
    }

    /// Returns the share of live bytes below which a log is rewritten now.
    fn live_ratio(&self, is_low_on_space: bool) -> f64 {
        if is_low_on_space {
            self.settings.live_ratio.max(LOW_SPACE_LIVE_RATIO)
        } else if self.engine.last_move().is_some_and(|at| self.clock.now() < at + REBALANCE_QUIET_TIME) {
            self.settings.live_ratio.min(REBALANCE_LIVE_RATIO)
        } else {
            self.settings.live_ratio
        }
    }

    /// Waits for the running flush to finish, unless space is low or the task is stopping. Call this before
    /// taking the flush lock, which would force the flush to write its remaining data in one burst.
    async fn wait_for_flush(&self) {
        let mut mode = self.engine.mode();
        tokio::select! {
            () = self.engine.flush.ended() => {}
            () = self.stop.wait() => {}
            _ = mode.wait_for(|mode| mode.is_low_on_space()) => {}
        }
    }

    /// Rewrites the `victims` logs into one log. Returns the same as [`Self::copy`].
    async fn rewrite(&self, victims: Vec<u64>) -> Result<Option<u64>, CompactError> {
        let logs = victims.clone();
        self.wait_for_flush().await;
        let job = blocking(&self.engine, move |engine| engine.begin_compaction(&logs)).await??;
        let freed = self.copy(job).await?;
        if let Some(freed) = freed {
            tracing::info!(?victims, freed, "compacted entry logs");
        }
        Ok(freed)
    }

    /// Runs one step of a sweep. Returns the same as [`Self::copy`], or `None` if nothing is left to merge.
    async fn merge_runs(
        &self,
        sweep: &mut Sweep,
        unreadable: HashSet<u64>,
        free_bytes: u64,
    ) -> Result<Option<u64>, CompactError> {
        self.wait_for_flush().await;
        let mut rest = std::mem::take(sweep);
        let begin = move |engine: &Engine<T>| {
            let job = engine.begin_merge(&mut rest, &unreadable, free_bytes);
            (rest, job)
        };
        let (rest, job) = blocking(&self.engine, begin).await?;
        *sweep = rest;
        let Some(job) = job? else { return Ok(None) };
        let freed = self.copy(job).await?;
        if freed.is_some() {
            crash_points::reached(CrashPoint::RunsMerged).await;
        }
        Ok(freed)
    }

    /// Completes a rewrite within the rate limit. Returns the number of bytes freed, or `None` if the task was stopped
    /// first.
    async fn copy(&self, mut job: Compaction) -> Result<Option<u64>, CompactError> {
        let mut pace = RateLimit::new(self.clock.clone(), self.settings.bytes_per_second);
        let step = pace.step(STEP_BYTES);
        loop {
            let copy = move |engine: &Engine<T>| copy_some(engine, job, step);
            let (rest, copied) = blocking(&self.engine, copy).await??;
            job = rest;
            if copied == 0 {
                self.wait_for_flush().await;
                let finish = |engine: &Engine<T>| engine.finish_compaction(job);
                return Ok(Some(blocking(&self.engine, finish).await??));
            }
            tokio::join!(pace.throttle(copied, &self.stop), self.clock.sleep(self.engine.journal_pause()));
            if self.stop.requested() {
                blocking(&self.engine, |engine| engine.abandon_compaction(job)).await?;
                return Ok(None);
            }
        }
    }
}

fn copy_some<T: Send + 'static>(
    engine: &Engine<T>,
    mut job: Compaction,
    bytes: usize,
) -> Result<(Compaction, u64), CompactError> {
    match engine.copy_some(&mut job, bytes) {
        Ok(copied) => Ok((job, copied)),
        Err(error) => {
            engine.abandon_compaction(job);
            Err(error)
        }
    }
}
