//! Scrubbing: reads and verifies every live entry at most once a day, within a rate limit, so that damage is
//! found while the other replicas are still intact. A log in which a read has failed is verified at once.

mod findings;
#[cfg(test)]
mod tests;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;

pub(crate) use self::findings::Findings;
pub(crate) use self::findings::ScrubCounts;
use crate::engine::Engine;
use crate::engine::background::{RateLimit, StopSignal, blocking};
use crate::error::FatalError;

/// Minimum time between the starts of two scrub passes.
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Delay before the first scrub pass. Right after startup, the disk is busy flushing the replayed journal and
/// serving reads with cold caches.
const INITIAL_DELAY: Duration = Duration::from_secs(300);

/// Maximum number of bytes read between two checks of the rate limit.
const STEP_BYTES: u64 = 256 << 10;

/// Maximum number of bytes per second that are read from a log in which a read has failed.
const SUSPECT_BYTES_PER_SECOND: u64 = 64 << 20;

/// The background task that verifies the checksums of stored entries.
pub(crate) struct Scrubber<T> {
    pub(crate) engine: Arc<Engine<T>>,
    pub(crate) clock: SharedClock,
    /// Maximum number of bytes read per second. 0 disables the daily passes.
    pub(crate) bytes_per_second: u64,
    /// The point in the list of logs at which each pass begins, below 100. It differs between starts, so that a bookie that
    /// restarts before a pass ends does not verify the same logs every time.
    pub(crate) start_percent: usize,
    pub(crate) stop: StopSignal,
}

impl<T: Send + 'static> Scrubber<T> {
    /// Runs until the task is stopped.
    pub(crate) async fn run(self) {
        tokio::join!(self.run_passes(), self.verify_suspects());
    }

    async fn verify_suspects(&self) {
        loop {
            let log = tokio::select! {
                log = self.engine.findings.next_suspect() => log,
                () = self.stop.wait() => return,
            };
            let mut pace = RateLimit::new(self.clock.clone(), SUSPECT_BYTES_PER_SECOND);
            if self.verify(log, &mut pace).await.is_err() || self.stop.requested() {
                return;
            }
        }
    }

    async fn run_passes(&self) {
        if self.bytes_per_second == 0 {
            return;
        }
        let mut next = self.clock.now() + INITIAL_DELAY;
        loop {
            tokio::select! {
                () = self.clock.sleep(next.saturating_sub(self.clock.now())) => {}
                () = self.stop.wait() => return,
            }
            next = self.clock.now() + PASS_INTERVAL;
            // A pass fails only if the runtime is shutting down.
            if self.pass().await.is_err() {
                return;
            }
        }
    }

    async fn pass(&self) -> Result<(), FatalError> {
        let mut pace = RateLimit::new(self.clock.clone(), self.bytes_per_second);
        let logs = self.engine.log_ids();
        let (older, newer) = logs.split_at(logs.len() * self.start_percent / 100);
        for &log in newer.iter().chain(older) {
            self.verify(log, &mut pace).await?;
            if self.stop.requested() {
                return Ok(());
            }
        }
        self.engine.findings.count_scrub_pass();
        Ok(())
    }

    /// Verifies the live entries of one log, or returns early if the task is stopped.
    async fn verify(&self, log: u64, pace: &mut RateLimit) -> Result<(), FatalError> {
        let step = pace.step(STEP_BYTES);
        let mut scrub = blocking(&self.engine, move |engine| engine.begin_scrub(log)).await?;
        while let Some(mut job) = scrub.take().filter(|_| !self.stop.requested()) {
            let some = move |engine: &Engine<T>| {
                let bytes = engine.scrub_some(&mut job, step);
                (job, bytes)
            };
            let (rest, bytes) = blocking(&self.engine, some).await?;
            scrub = (bytes > 0).then_some(rest);
            pace.throttle(bytes, &self.stop).await;
        }
        Ok(())
    }
}
