//! Implements the engine's side of scrubbing: verifies the live entries of an entry log in small steps.

use crate::engine::Engine;
use crate::engine::log_index::{LiveParts, LiveRange};
use crate::entry_log::format::ENTRY_HEADER_BYTES;

/// A cursor over the live entries of one entry log that is being scrubbed.
pub(crate) struct Scrub(LiveParts);

impl<T: Send + 'static> Engine<T> {
    /// Returns the ids of the open entry logs, oldest first.
    pub(crate) fn log_ids(&self) -> Vec<u64> {
        let mut logs: Vec<u64> = self.lock().logs.keys().copied().collect();
        logs.sort_unstable();
        logs
    }

    /// Starts scrubbing an entry log. Returns `None` if the log has been removed, or logs an error and
    /// returns `None` if its index is unreadable. Blocks on disk I/O.
    pub(crate) fn begin_scrub(&self, log: u64) -> Option<Scrub> {
        let log = self.lock().logs.get(&log).map(|open| open.log.clone())?;
        let live = self.live_ranges(&log);
        let live = live.inspect_err(|error| {
            tracing::error!(
                log = log.id,
                %error,
                "scrubbing could not read the index of an entry log; skipping that log in this pass"
            );
        });
        Some(Scrub(LiveParts::new(live.ok()?)))
    }

    /// Verifies about `bytes_max` bytes of entries and returns the number of bytes verified, which is 0 at
    /// the end of the log. Damaged entries are recorded in [`findings`](Engine::findings). Blocks on disk
    /// I/O.
    pub(crate) fn scrub_some(&self, scrub: &mut Scrub, bytes_max: usize) -> u64 {
        let (mut entries, mut bytes) = (0, 0);
        while bytes < bytes_max as u64
            && let Some(live) = scrub.0.next(|_| true)
        {
            match live.read(bytes_max) {
                Ok(bodies) => {
                    bytes += bodies.iter().map(|body| (ENTRY_HEADER_BYTES + body.len()) as u64).sum::<u64>();
                    entries += bodies.len() as u64;
                    live.from.0 += bodies.len() as u64;
                }
                Err(reason) => {
                    self.note_unreadable(live, &reason.to_string());
                    // Charge a few bytes for an unreadable entry, so that a badly damaged log is still
                    // rate-limited.
                    bytes += ENTRY_HEADER_BYTES as u64;
                    entries += 1;
                    live.from.0 += 1;
                }
            }
        }
        self.findings.count_scrubbed(entries, bytes);
        bytes
    }

    fn note_unreadable(&self, live: &LiveRange, reason: &str) {
        let (ledger, entry, log) = (live.ledger, live.from, live.log.id);
        let still_here = {
            let state = self.lock();
            let part = state.ledgers.get(ledger).and_then(|ledger| ledger.runs().find(entry));
            part.is_some_and(|part| part.log() == log)
        };
        if still_here && self.findings.note_damaged(ledger, entry, log) {
            tracing::error!(
                ledger = ledger.0,
                entry = entry.0,
                log,
                reason,
                "scrubbing found an unreadable entry; adding it to the bookie's list of damaged entries"
            );
        }
    }
}
