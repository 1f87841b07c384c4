//! Defines the identifiers that Pulsar and BookKeeper share: ledger ids, entry ids and positions.
//!
//! On the wire, ids are signed 64-bit integers whose negative values are sentinels such as "none" or
//! "latest". These types do not represent sentinels; the codecs convert them to `None`.

use std::fmt;

/// The id of a ledger, which is an append-only sequence of entries with one writer. The value is below 2^63.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LedgerId(pub u64);

/// The index of an entry in its ledger. Entry ids start at 0, have no gaps and are below 2^63.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId(pub u64);

/// The address of an entry: a ledger id and an entry id. Positions sort in log order only if ledger ids
/// ascend, as they do within one managed ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The ledger that holds the entry.
    pub ledger_id: LedgerId,
    /// The entry's id within the ledger.
    pub entry_id: EntryId,
}

impl LedgerId {
    /// Returns the id as the signed integer that is used on the wire.
    pub const fn to_wire(self) -> i64 {
        self.0 as i64
    }

    /// Converts a signed wire value to a ledger id. Returns `None` if the value is negative.
    pub const fn from_wire(value: i64) -> Option<Self> {
        if value < 0 { None } else { Some(Self(value as u64)) }
    }
}

impl EntryId {
    /// The first entry of any ledger.
    pub const ZERO: Self = Self(0);

    /// The wire value for "no entry". It is the last add confirmed of an empty ledger, and in a read it
    /// requests the newest entry.
    pub const NONE_ON_WIRE: i64 = -1;

    /// Returns the id as the signed integer that is used on the wire.
    pub const fn to_wire(self) -> i64 {
        self.0 as i64
    }

    /// Converts a signed wire value to an entry id. Returns `None` if the value is negative.
    pub const fn from_wire(value: i64) -> Option<Self> {
        if value < 0 { None } else { Some(Self(value as u64)) }
    }

    /// Returns the wire value of an optional entry id, which is -1 for `None`.
    pub fn option_to_wire(entry: Option<Self>) -> i64 {
        entry.map_or(Self::NONE_ON_WIRE, Self::to_wire)
    }

    /// Returns the id of the next entry.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the id of the previous entry, or `None` for entry 0.
    pub const fn prev(self) -> Option<Self> {
        match self.0.checked_sub(1) {
            Some(value) => Some(Self(value)),
            None => None,
        }
    }
}

impl Position {
    /// Creates the position of entry `entry_id` in ledger `ledger_id`.
    pub const fn new(ledger_id: LedgerId, entry_id: EntryId) -> Self {
        Self { ledger_id, entry_id }
    }
}

impl fmt::Display for LedgerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Formats the position as `ledger:entry`.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.ledger_id, self.entry_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_wire_values_are_no_ids() {
        assert_eq!(LedgerId::from_wire(-1), None);
        assert_eq!(EntryId::from_wire(i64::MIN), None);
        assert_eq!(EntryId::from_wire(i64::MAX), Some(EntryId(i64::MAX as u64)));
        assert_eq!(EntryId::option_to_wire(None), -1);
    }

    #[test]
    fn positions_order_by_ledger_then_entry() {
        let at = |ledger, entry| Position::new(LedgerId(ledger), EntryId(entry));
        assert!(at(1, 9) < at(2, 0) && at(2, 0) < at(2, 1));
        assert_eq!(at(7, 3).to_string(), "7:3");
    }

    #[test]
    fn the_first_entry_has_no_predecessor() {
        assert_eq!(EntryId::ZERO.prev(), None);
        assert_eq!(EntryId::ZERO.next().prev(), Some(EntryId::ZERO));
    }
}
