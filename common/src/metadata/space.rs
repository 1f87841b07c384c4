//! Defines how much of its quota a metadata store uses.

/// The size of a store's data, and the size at which the store refuses all writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The size of the records and of their history. Space that a compaction has freed does not count, because it is reused.
    pub used_bytes: u64,
    pub quota_bytes: u64,
}

impl Space {
    pub fn used_percent(self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.quota_bytes.max(1)
    }
}
