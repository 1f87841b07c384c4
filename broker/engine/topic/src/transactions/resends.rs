//! Recognises an entry that a Pulsar client resends within its transaction. This module does no IO.
//!
//! A client library resends an entry unchanged, so the entry's checksum identifies it, whatever sequence ids the
//! application uses. Kafka's batches have sequence numbers for this.

use std::collections::VecDeque;

use bytes::Bytes;
use magnetar_broker_message::entry::with_checksum;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::entry;
use magnetar_proto_pulsar::message::Summary;

/// Maximum number of entries that are remembered of one transaction. Only entries without a receipt are resent.
const ENTRIES_MAX: usize = 4_096;

/// The lower half of an entry's sequence id, and the checksum of its metadata and payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(pub(super) u64);

impl Fingerprint {
    /// Returns `None` unless the entry names its transaction. The entries that a broker builds for other protocols do not.
    pub(crate) fn of(sent: &Bytes, summary: &Summary) -> Option<Fingerprint> {
        summary.txn?;
        let checksum = entry::split(&with_checksum(sent.clone())).ok()?.checksum?;
        Some(Fingerprint((summary.sequence_id << u32::BITS) | u64::from(checksum)))
    }

    fn sequence_id(self) -> u64 {
        self.0 >> u32::BITS
    }
}

/// The latest entries of a transaction in the order of the log, including those that are not durable yet.
#[derive(Default)]
pub(super) struct RecentEntries(VecDeque<(Position, Fingerprint)>);

impl RecentEntries {
    pub(super) fn push(&mut self, position: Position, fingerprint: Fingerprint) {
        if self.0.len() == ENTRIES_MAX {
            // The copy of a forgotten entry must not displace those that its client resends next.
            if self.0.front().is_some_and(|(_, oldest)| fingerprint.sequence_id() < oldest.sequence_id()) {
                return;
            }
            self.0.pop_front();
        }
        self.0.push_back((position, fingerprint));
    }

    pub(super) fn contains(&self, fingerprint: Fingerprint) -> bool {
        self.0.iter().any(|(_, known)| *known == fingerprint)
    }

    /// Returns the fingerprints of the entries up to `last`. A later one may be lost, and its resent copy is then new.
    pub(super) fn up_to(&self, last: Position) -> impl Iterator<Item = Fingerprint> {
        self.0.iter().take_while(move |(position, _)| *position <= last).map(|(_, fingerprint)| *fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    #[test]
    fn a_resend_of_more_than_the_limit_repeats_only_the_forgotten_entries() {
        let sent = || (0..ENTRIES_MAX as u64 + 9).map(|id| Fingerprint(id << u32::BITS));
        let mut recent = RecentEntries::default();
        let mut stored = 0;
        for fingerprint in sent().chain(sent()) {
            if !recent.contains(fingerprint) {
                recent.push(Position::new(LedgerId(1), EntryId(stored)), fingerprint);
                stored += 1;
            }
        }
        assert_eq!(stored, ENTRIES_MAX as u64 + 18);
    }

    #[test]
    fn a_snapshot_gets_only_the_latest_entries_that_it_covers() {
        let at = |number| Position::new(LedgerId(1), EntryId(number));
        let mut recent = RecentEntries::default();
        for number in 0..ENTRIES_MAX as u64 + 2 {
            recent.push(at(number), Fingerprint(number));
        }
        assert_eq!(Vec::from_iter(recent.up_to(at(3))), [Fingerprint(2), Fingerprint(3)]);
    }
}
