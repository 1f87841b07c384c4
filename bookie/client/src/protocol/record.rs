//! Defines the allowed changes to a ledger's metadata. Each function decides based on the metadata as it was
//! read, and the caller writes the result by compare-and-set.
//!
//! A function returns the metadata to write, or `None` if the change is already applied. A write with an
//! unknown outcome is therefore resolved by reading the metadata and calling the function again.

use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::BTreeMap;

/// The error when a ledger's metadata shows that the caller may not change the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OwnershipError {
    /// Another client has started or finished a recovery, or the ensemble is not the one that the writer
    /// stored.
    #[error("another client has taken over the ledger")]
    TakenOver,
    /// A ledger that was in recovery is open again, which the protocol never allows.
    #[error("the ledger's state changed back to open during recovery")]
    Reopened,
}

/// Moves an open ledger to the `InRecovery` state, which stops its writer from storing ensemble changes.
/// Returns `None` if the ledger is already in recovery or closed.
pub fn begin_recovery(record: &LedgerMetadata) -> Option<LedgerMetadata> {
    match record.state {
        LedgerState::Open => Some(LedgerMetadata { state: LedgerState::InRecovery, ..record.clone() }),
        LedgerState::InRecovery | LedgerState::Closed { .. } => None,
    }
}

/// Closes a recovered ledger with the state `closed`, and adds the ensembles that the recovery wrote to.
/// Returns `None` if a concurrent recovery has already closed the ledger; that recovery's result is final.
pub fn close_recovered(
    record: &LedgerMetadata,
    closed: LedgerState,
    segments: &BTreeMap<EntryId, Vec<BookieId>>,
) -> Result<Option<LedgerMetadata>, OwnershipError> {
    match record.state {
        LedgerState::InRecovery => {
            let mut record = closed_at(record, closed);
            let (start, _) = record.last_segment();
            assert!(
                segments.keys().all(|first| *first >= start),
                "recovery must not add a segment before the ledger's last segment"
            );
            record.segments.extend(segments.iter().map(|(first, ensemble)| (*first, ensemble.clone())));
            Ok(Some(record))
        }
        LedgerState::Closed { .. } => Ok(None),
        LedgerState::Open => Err(OwnershipError::Reopened),
    }
}

/// Closes a ledger on behalf of its writer. Returns `None` if the ledger is already closed at the same entry,
/// and fails if it is in recovery or closed at another entry.
pub fn close_written(
    record: &LedgerMetadata,
    closed: LedgerState,
) -> Result<Option<LedgerMetadata>, OwnershipError> {
    match record.state {
        LedgerState::Open => Ok(Some(closed_at(record, closed))),
        other if other == closed => Ok(None),
        LedgerState::InRecovery | LedgerState::Closed { .. } => Err(OwnershipError::TakenOver),
    }
}

fn closed_at(record: &LedgerMetadata, closed: LedgerState) -> LedgerMetadata {
    let LedgerState::Closed { last_entry, .. } = closed else {
        panic!("the final state of a ledger must be Closed")
    };
    let (segment_start, _) = record.last_segment();
    assert!(
        last_entry >= segment_start.prev(),
        "closing a ledger must keep every entry before its last segment"
    );
    LedgerMetadata { state: closed, ..record.clone() }
}

/// Sets the ensemble for the entries from `first_entry` on. Fails unless the ledger is open and its last
/// ensemble is still `before`.
pub fn change_ensemble(
    record: &LedgerMetadata,
    first_entry: EntryId,
    before: &[BookieId],
    ensemble: &[BookieId],
) -> Result<Option<LedgerMetadata>, OwnershipError> {
    let (start, now) = record.last_segment();
    if record.state != LedgerState::Open || start > first_entry {
        return Err(OwnershipError::TakenOver);
    }
    if now == ensemble {
        return Ok(None);
    }
    if now != before {
        return Err(OwnershipError::TakenOver);
    }
    let mut record = record.clone();
    // If `first_entry` is the start of the last segment, that segment has no confirmed entry and is
    // overwritten.
    record.segments.insert(first_entry, ensemble.to_vec());
    Ok(Some(record))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use magnetar_proto_bookkeeper::entry::DigestType;

    fn bookies(names: &str) -> Vec<BookieId> {
        names.split(' ').map(|name| BookieId::new(name).expect("an id")).collect()
    }

    fn record(state: LedgerState) -> LedgerMetadata {
        LedgerMetadata {
            ensemble_size: 3,
            write_quorum: 3,
            ack_quorum: 2,
            state,
            segments: BTreeMap::from([(EntryId(0), bookies("a b c")), (EntryId(5), bookies("a d c"))]),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            ctime_ms: None,
            custom: BTreeMap::new(),
            c_token: None,
        }
    }

    fn closed(last: u64) -> LedgerState {
        LedgerState::Closed { last_entry: Some(EntryId(last)), length: last + 1 }
    }

    fn changed(
        state: LedgerState,
        first: u64,
        before: &str,
    ) -> Result<Option<LedgerMetadata>, OwnershipError> {
        change_ensemble(&record(state), EntryId(first), &bookies(before), &bookies("a d e"))
    }

    #[test]
    fn a_segment_with_confirmed_entries_is_kept_and_one_without_is_replaced() {
        let after =
            changed(LedgerState::Open, 9, "a d c").expect("the caller owns the ledger").expect("a change");
        assert_eq!(after.segments.keys().map(|first| first.0).collect::<Vec<_>>(), [0, 5, 9]);
        let after =
            changed(LedgerState::Open, 5, "a d c").expect("the caller owns the ledger").expect("a change");
        assert_eq!(after.segments.into_values().collect::<Vec<_>>(), [bookies("a b c"), bookies("a d e")]);
    }

    #[test]
    fn a_change_that_was_recorded_before_its_answer_was_lost_is_recognised() {
        let mut recorded = record(LedgerState::Open);
        recorded.segments.insert(EntryId(9), bookies("a d e"));
        let again = change_ensemble(&recorded, EntryId(9), &bookies("a d c"), &bookies("a d e"));
        assert_eq!(again, Ok(None));
    }

    #[test]
    fn a_ledger_that_was_taken_over_is_not_changed() {
        let taken = Err(OwnershipError::TakenOver);
        assert_eq!(changed(LedgerState::InRecovery, 9, "a d c"), taken);
        assert_eq!(changed(closed(4), 9, "a d c"), taken);
        assert_eq!(changed(LedgerState::Open, 9, "a b c"), taken);
        assert_eq!(changed(LedgerState::Open, 4, "a d c"), taken);
    }

    #[test]
    fn a_closed_ledger_is_never_closed_at_another_end() {
        assert_eq!(close_written(&record(closed(7)), closed(7)), Ok(None));
        assert_eq!(close_written(&record(closed(7)), closed(6)), Err(OwnershipError::TakenOver));
        assert_eq!(
            close_written(&record(LedgerState::InRecovery), closed(7)),
            Err(OwnershipError::TakenOver)
        );
        assert_eq!(close_recovered(&record(closed(7)), closed(8), &BTreeMap::new()), Ok(None));
        assert_eq!(begin_recovery(&record(closed(7))), None);
    }

    #[test]
    fn a_recovery_adds_its_segments_when_it_closes_and_not_before() {
        assert_eq!(begin_recovery(&record(LedgerState::Open)), Some(record(LedgerState::InRecovery)));
        let segments = BTreeMap::from([(EntryId(5), bookies("a d e"))]);
        let after = close_recovered(&record(LedgerState::InRecovery), closed(7), &segments);
        let after = after.expect("the caller owns the ledger").expect("a change");
        assert_eq!((after.state, after.last_segment()), (closed(7), (EntryId(5), &bookies("a d e")[..])));
        let reopened = close_recovered(&record(LedgerState::Open), closed(7), &segments);
        assert_eq!(reopened, Err(OwnershipError::Reopened));
    }
}
