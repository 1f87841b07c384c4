//! A snapshot of a cursor: the part of its state that is made durable.

use super::batches::Batches;
use super::ranges::AckedSet;
use crate::managed_ledger::MarkDelete;

/// The durable part of a cursor. Cheap to take, however much is acknowledged: the sets are shared until the
/// cursor changes them.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// Everything up to here is acknowledged.
    pub mark: MarkDelete,
    /// Acknowledged entries above the mark. All of them: an acknowledgement that is left out could not be
    /// confirmed.
    pub(super) acked: AckedSet,
    /// Bit sets of partly acknowledged batches. A set bit is unacknowledged.
    pub(super) batches: Batches,
    /// Numbers that came with the mark-delete position.
    pub properties: Vec<(String, i64)>,
}
