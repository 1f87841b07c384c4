//! Defines deliberate bugs that are injected to verify that the simulation detects them.
//!
//! The defects exist only in this crate. Each changes the input of a state machine or bookie, or the handling
//! of its response, so that the system behaves as if it had the bug. Production code has no switch for them.

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Defect {
    /// The writer acknowledges an entry with one replica fewer than the ack quorum.
    AckBelowQuorum,
    /// The writer uses a new ensemble before the metadata store has recorded it.
    AckBeforeChangeRecorded,
    /// The writer treats an ensemble change with an unknown outcome as failed.
    UnknownTakenForFailure,
    /// The writer counts responses from a bookie that has been replaced in its slot.
    ReplacedBookiesCount,
    /// The writer restarts after its last add confirmed, and so assigns entry ids twice.
    EntryIdReused,
    /// The writer sends each entry with its own id as the last add confirmed.
    LacAheadOfAcked,
    /// Writer and recovery close the ledger without comparing the metadata version.
    CloseWithoutCompare,
    /// A recovery treats a bookie that does not respond as not having the entry.
    ErrorTakenForAbsence,
    /// A recovery ends at the first bookie that reports an entry as missing, and fences too few bookies.
    EndWithoutCoverage,
    /// A recovery sets the fence flag only on its first request (BookKeeper #2614). The bug needs four
    /// messages to be late at once, so the model checker finds it but random seeds rarely do.
    RecoveryReadsUnfenced,
    /// A recovery does not rewrite the entries that it finds to an ack quorum.
    TailNotCopied,
    /// A recovery advances the last add confirmed to the entries that it has rewritten itself.
    RecoveredTakenForConfirmed,
    /// The bookie does not sync its journal.
    SyncSkipped,
    /// The bookie acknowledges an add before its journal is synced.
    AckBeforeSync,
    /// The bookie ignores the fence flag on reads of an entry.
    FenceIgnoredOnReads,
    /// The bookie accepts a writer's adds on a fenced ledger.
    FenceIgnoredOnAdds,
    /// The bookie responds to a fencing read before the fence is durable.
    FenceAnsweredEarly,
    /// The bookie reports an unreadable entry as missing (BookKeeper #2908).
    DamageTakenForAbsence,
    /// A bookie that lost its disks serves again at its old address and reports its former entries as
    /// missing.
    WipedBookieServes,
}

impl Defect {
    /// All defects that random seeds find, which is every one except [`Self::RecoveryReadsUnfenced`].
    pub const ALL: [Self; 18] = [
        Self::AckBelowQuorum,
        Self::AckBeforeChangeRecorded,
        Self::UnknownTakenForFailure,
        Self::ReplacedBookiesCount,
        Self::EntryIdReused,
        Self::LacAheadOfAcked,
        Self::CloseWithoutCompare,
        Self::ErrorTakenForAbsence,
        Self::EndWithoutCoverage,
        Self::TailNotCopied,
        Self::RecoveredTakenForConfirmed,
        Self::SyncSkipped,
        Self::AckBeforeSync,
        Self::FenceIgnoredOnReads,
        Self::FenceIgnoredOnAdds,
        Self::FenceAnsweredEarly,
        Self::DamageTakenForAbsence,
        Self::WipedBookieServes,
    ];
}
