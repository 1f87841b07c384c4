//! Tracks how much of each entry log is live.

use std::collections::HashMap;

use super::part::Part;

/// The amount of live data in one entry log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogUsage {
    /// Total length of the live entries' records, in bytes.
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
    /// Number of index parts that the live entries form.
    pub(crate) parts: u64,
}

/// The live data of every entry log. The counts are always exact, because they are updated whenever a part is
/// added or removed.
#[derive(Debug, Default)]
pub(super) struct Usage(HashMap<u64, LogUsage>);

impl Usage {
    pub(super) fn add(&mut self, part: &Part) {
        let log = self.0.entry(part.log()).or_default();
        log.bytes += part.bytes();
        log.entries += u64::from(part.count());
        log.parts += 1;
    }

    pub(super) fn remove(&mut self, part: &Part) {
        let log = self.0.get_mut(&part.log()).expect("a removed part was added before");
        log.bytes -= part.bytes();
        log.entries -= u64::from(part.count());
        log.parts -= 1;
        if log.parts == 0 {
            self.0.remove(&part.log());
        }
    }

    pub(super) fn of(&self, log: u64) -> LogUsage {
        self.0.get(&log).copied().unwrap_or_default()
    }
}
