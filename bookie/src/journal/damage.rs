//! Describes journal records that were durable but that replay could not read.

use std::fmt;

/// A range of journal records that were durable, and so may have been acknowledged, but cannot be read. Their
/// content is unknown: each could be an entry, a fence or a master key of any ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    /// The id of the segment in which, or before which, the records are missing.
    pub(crate) segment: u64,
    /// The offset in the segment file at which the unreadable range starts.
    pub(crate) offset: u64,
    /// The sequence number of the first missing record.
    pub(crate) first: u64,
    /// The sequence number after the last missing record. Equals `first` if the number of missing records is
    /// unknown.
    pub(crate) end: u64,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Damage { segment, offset, first, end } = self;
        write!(f, "journal segment {segment:016x}, byte {offset}: ")?;
        match end.saturating_sub(*first) {
            0 => write!(f, "an unknown number of records")?,
            records => write!(f, "{records} records")?,
        }
        write!(f, " starting at sequence number {first} were durable but cannot be read")
    }
}
