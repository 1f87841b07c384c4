//! Compaction: removes logs without live entries, rewrites those with few, and merges small ones. It runs when ledgers
//! were forgotten, and every few seconds. It must never drop an entry that it could not read: a log with such an entry
//! stays as it is.

mod choice;
mod rewrite;
#[cfg(test)]
mod rewrite_tests;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use tokio::sync::Notify;

use self::choice::{small, sparse};
use self::rewrite::{CompactError, Compaction, LogSpace};
use crate::engine::Engine;
use crate::engine::background::{RateLimit, Stop, blocking};
use crate::error::FatalError;

/// Between two looks: entries that were written twice are dead space that no deletion tells of.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// After each pass: ledgers deleted one by one must not lead to a checkpoint each.
const PAUSE: Duration = Duration::from_secs(1);

/// Free space that a rewrite does not use, or a quarter of the free space where that is less.
const ROOM_LEFT: u64 = 16 << 20;

/// While there is little space, logs with a smaller share of live bytes are rewritten, whatever the settings say.
const LOW_SPACE_LIVE_RATIO: f64 = 0.95;

/// A log is small below this part of the write cache: an eighth of the logs that a busy bookie writes, which are half of
/// the cache.
pub(crate) const SMALL_PART: u64 = 16;

/// Copied between two looks at the clock.
const STEP_BYTES: u64 = crate::entry_log::CHUNK_BYTES as u64;

/// When and how fast logs are rewritten.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// A log with a smaller share of live bytes is rewritten.
    pub(crate) live_ratio: f64,
    /// Copied at most; 0: nothing is ever rewritten.
    pub(crate) bytes_per_second: u64,
    /// Logs below this size are merged, whatever lives in them.
    pub(crate) small_bytes: u64,
}

/// See the module.
pub(crate) struct Compactor<T> {
    pub(crate) engine: Arc<Engine<T>>,
    pub(crate) clock: SharedClock,
    pub(crate) settings: Settings,
    /// Notified when ledgers were forgotten.
    pub(crate) freed: Arc<Notify>,
    pub(crate) stop: Stop,
}

impl<T: Send + 'static> Compactor<T> {
    /// Gives space back until stopped; ends after the step under way, and touches no file afterwards.
    pub(crate) async fn run(self) {
        let mut unreadable = HashSet::new();
        while !self.stop.requested() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = self.clock.sleep(LOOK_EVERY) => {}
                () = self.stop.wait() => return,
            }
            if let Err(error) = self.pass(&mut unreadable).await {
                self.engine.fail(error);
                return;
            }
            tokio::select! {
                () = self.clock.sleep(PAUSE) => {}
                () = self.stop.wait() => return,
            }
        }
    }

    /// Removes and rewrites logs until nothing is worth it. `unreadable` are logs left alone.
    async fn pass(&self, unreadable: &mut HashSet<u64>) -> Result<(), FatalError> {
        let counts = &self.engine.metrics().gc;
        self.let_flush_end().await;
        let is_low = self.engine.mode().borrow().is_low_on_space();
        let dropped = blocking(&self.engine, |engine| engine.drop_dead_logs()).await??;
        counts.reclaimed_deletion_bytes.add(dropped);
        if is_low {
            // Read-only, the cache does not fill up and flush by itself: the journal could not free its segments.
            blocking(&self.engine, |engine| engine.flush_now()).await??;
        }
        let live_ratio = self.settings.live_ratio.max(if is_low { LOW_SPACE_LIVE_RATIO } else { 0.0 });
        while self.settings.bytes_per_second > 0 && !self.stop.requested() {
            let room = blocking(&self.engine, |engine| engine.compaction_room()).await?;
            let room = room.unwrap_or(0);
            let room = room - ROOM_LEFT.min(room / 4);
            let mut spaces = self.engine.log_spaces();
            spaces.retain(|space| !unreadable.contains(&space.log));
            let victims = sparse(spaces.clone(), live_ratio, room);
            let victims =
                if victims.is_empty() { small(spaces, self.settings.small_bytes, room) } else { victims };
            if victims.is_empty() {
                return Ok(());
            }
            let begun = self.clock.now();
            let rewritten = self.rewrite(&victims).await;
            counts.compaction.ended(self.clock.now() - begun, &rewritten);
            match rewritten {
                Ok(None) => return Ok(()),
                Ok(Some(freed)) => {
                    tracing::info!(?victims, freed, "rewrote entry logs");
                    counts.minor_compactions.add(1);
                    counts.reclaimed_compaction_bytes.add(freed);
                }
                Err(CompactError::Fatal(error)) => return Err(error),
                Err(error) => match error.unreadable_log() {
                    Some(log) => {
                        tracing::error!(log, %error, "an entry log cannot be rewritten");
                        unreadable.insert(log);
                    }
                    None => {
                        tracing::warn!(%error, "cannot rewrite entry logs now");
                        return Ok(());
                    }
                },
            }
        }
        Ok(())
    }

    /// Before a step that excludes flushes, and so would make the running one write its rest in a burst.
    async fn let_flush_end(&self) {
        let mut mode = self.engine.mode();
        tokio::select! {
            () = self.engine.flush.ended() => {}
            () = self.stop.wait() => {}
            _ = mode.wait_for(|mode| mode.is_low_on_space()) => {}
        }
    }

    /// Rewrites these logs as one, no faster than allowed; returns the bytes freed, or `None` when stopped on the way.
    async fn rewrite(&self, victims: &[u64]) -> Result<Option<u64>, CompactError> {
        let logs = victims.to_vec();
        self.let_flush_end().await;
        let mut under_way = blocking(&self.engine, move |engine| engine.begin_compaction(&logs)).await??;
        let mut pace = RateLimit::new(self.clock.clone(), self.settings.bytes_per_second);
        let step = pace.step(STEP_BYTES);
        loop {
            let copy = move |engine: &Engine<T>| copy_some(engine, under_way, step);
            let (rest, copied) = blocking(&self.engine, copy).await??;
            under_way = rest;
            if copied == 0 {
                self.let_flush_end().await;
                let finish = |engine: &Engine<T>| engine.finish_compaction(under_way);
                return Ok(Some(blocking(&self.engine, finish).await??));
            }
            tokio::join!(pace.took(copied, &self.stop), self.clock.sleep(self.engine.journal_pause()));
            if self.stop.requested() {
                blocking(&self.engine, |engine| engine.abandon_compaction(under_way)).await?;
                return Ok(None);
            }
        }
    }
}

fn copy_some<T: Send + 'static>(
    engine: &Engine<T>,
    mut under_way: Compaction,
    bytes: usize,
) -> Result<(Compaction, u64), CompactError> {
    match engine.copy_some(&mut under_way, bytes) {
        Ok(copied) => Ok((under_way, copied)),
        Err(error) => {
            engine.abandon_compaction(under_way);
            Err(error)
        }
    }
}
