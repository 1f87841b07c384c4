//! Defines [`MarkDelete`], a place between two entries. It represents mark-delete positions and the end of a
//! terminated topic.

use std::fmt;

use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

/// A place between two entries. All entries before it are consumed.
///
/// `entry: None` is the place before the first entry of a ledger (-1 on the wire and on disk). Marks are
/// ordered like the log, but two marks can denote the same place: the end of one ledger and the start of the
/// next. Where that matters, compare marks by counting entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MarkDelete {
    /// The ledger that contains the place.
    pub ledger_id: LedgerId,
    /// The last consumed entry of the ledger, or `None` if no entry of this ledger is consumed.
    pub entry: Option<EntryId>,
}

impl MarkDelete {
    /// Returns the place before the first entry of a ledger.
    pub const fn before(ledger_id: LedgerId) -> Self {
        Self { ledger_id, entry: None }
    }

    /// Returns the place just after an entry.
    pub const fn after(position: Position) -> Self {
        Self { ledger_id: position.ledger_id, entry: Some(position.entry_id) }
    }

    /// Returns the position of the entry just before this place, or `None` at the start of a ledger.
    pub fn position(self) -> Option<Position> {
        self.entry.map(|entry| Position::new(self.ledger_id, entry))
    }

    /// Returns the next position in the same ledger, whether or not it holds an entry.
    pub fn next_position(self) -> Position {
        Position::new(self.ledger_id, self.entry.map_or(EntryId::ZERO, EntryId::next))
    }

    /// Returns whether `position` is at or before this mark.
    pub fn covers(self, position: Position) -> bool {
        Self::after(position) <= self
    }

    /// Returns the ledger id and entry id as sent on the wire. The entry id is -1 at the start of a ledger.
    pub fn to_wire(self) -> (i64, i64) {
        (self.ledger_id.to_wire(), EntryId::option_to_wire(self.entry))
    }

    /// Converts a ledger id and entry id from the wire. Returns `None` if the ledger id is negative.
    pub fn from_wire(ledger: i64, entry: i64) -> Option<Self> {
        Some(Self { ledger_id: LedgerId::from_wire(ledger)?, entry: EntryId::from_wire(entry) })
    }
}

impl From<Position> for MarkDelete {
    fn from(position: Position) -> Self {
        Self::after(position)
    }
}

impl fmt::Display for MarkDelete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.ledger_id, EntryId::option_to_wire(self.entry))
    }
}
