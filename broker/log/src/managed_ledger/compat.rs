//! Keeps released methods and names that the product does not use.
//!
//! Only code written against a release uses them. No other module may depend on this one.

use magnetar_proto::ids::{EntryId, Position};

use super::tail::{self, Tail};
use super::{Found, LedgerList, ManagedLedger, MarkDelete, MlError, StoredLedgers};

/// The released name of [`AppendErrorKind`](super::AppendErrorKind).
pub use super::error::AppendErrorKind as Refusal;

impl Found {
    /// Returns whether the last owner closed the managed ledger, or true if there was no owner.
    #[deprecated(note = "use `StoredLedgers::is_closed`")]
    pub fn was_closed(&self, name: &str) -> bool {
        self.record.as_ref().is_none_or(|record| {
            StoredLedgers::decode(name, &record.bytes).is_ok_and(|stored| stored.is_closed())
        })
    }
}

impl LedgerList {
    /// Returns the position of entry number `n` after `mark`, counted from 0, if that entry is confirmed.
    #[deprecated(note = "use `LedgerList::nth`")]
    pub fn nth_after(&self, mark: MarkDelete, n: u64) -> Option<Position> {
        let first = self.next_after(mark);
        let mut index = first.entry_id.0.checked_add(n)?;
        for (id, _) in self.iter().filter(|(id, _)| *id >= first.ledger_id) {
            match index.checked_sub(self.confirmed_count(id)) {
                Some(rest) => index = rest,
                None => return Some(Position::new(id, EntryId(index))),
            }
        }
        None
    }
}

impl ManagedLedger {
    /// Reopens the managed ledger after [`MlEvent::Failed`](super::MlEvent::Failed). Unconfirmed entries may
    /// or may not have survived, and existing readers must be replaced. If this fails, the managed ledger
    /// stays in the failed state.
    #[deprecated(note = "use `ManagedLedger::open`")]
    pub async fn reopen(&mut self) -> Result<(), MlError> {
        *self = Self::open(self.env.clone(), &self.name, self.config.clone()).await?;
        Ok(())
    }

    /// Starts a rollover to a new ledger, unless the current one is empty.
    #[deprecated(note = "the limits in `MlConfig` decide when a ledger rolls over")]
    pub fn roll_over(&mut self) {
        let has_entries = matches!(&self.tail, Tail::Writing { writer, .. } if tail::entries_of(writer) > 0);
        if has_entries && self.prepared.is_none() && !self.stopping {
            self.create_ledger();
        }
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "these methods are under test")]
mod tests {
    use super::super::test_cluster::{Cluster, append};
    use super::super::{MlConfig, MlEvent};

    #[tokio::test]
    async fn entries_are_counted_across_a_requested_rollover_and_a_reopening() {
        let cluster = Cluster::start().await;
        let mut ml = cluster.open(MlConfig::default()).await;
        let mut positions = append(&mut ml, 0..3).await;
        ml.roll_over();
        while !matches!(ml.next().await, MlEvent::RolledOver { .. }) {}
        positions.extend(append(&mut ml, 3..5).await);
        assert_ne!(positions[2].ledger_id, positions[3].ledger_id);

        ml.reopen().await.unwrap();
        let found: Vec<_> = (0..5).map(|n| ml.ledgers().nth_after(positions[0].into(), n)).collect();
        let expected: Vec<_> = positions[1..].iter().copied().map(Some).chain([None]).collect();
        assert_eq!(found, expected);
        cluster.stop().await;
    }
}
