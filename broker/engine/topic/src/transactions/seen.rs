//! Remembers the newest transaction of each named producer that a topic has joined or ended. This module does no IO.
//!
//! A former coordinator may take an ended transaction for an open one, so a join normally writes to the coordinator's log.
//! A producer of Kafka's original protocol has just written the participant there, and only its first join needs that proof:
//! - The first join shows that the producer's later transactions end after the topic was loaded.
//! - A transaction completes only when its participants have confirmed its end, and the next one cannot begin before that.
//! - Each of those ends therefore arrives here, or at a new owner that has fenced this one.
//!
//! A transaction that is newer than the one in this table can thus still take entries, whichever coordinator names it.

use std::collections::BTreeMap;

use super::{Claim, Decision, ProducerEpoch, TransactionId};

/// Maximum number of producers. Forgetting one costs its next join a write.
const PRODUCERS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct SeenTransactions(BTreeMap<ProducerEpoch, TransactionId>);

/// Returns the producer of a claim whose participant the client has added itself.
fn producer_of(claim: &Claim) -> Option<ProducerEpoch> {
    match claim {
        Claim::Producer { producer, is_implicit: false, .. } => Some(*producer),
        Claim::Producer { .. } | Claim::Id { .. } => None,
    }
}

impl SeenTransactions {
    pub(super) fn newest(&self, claim: &Claim) -> Option<TransactionId> {
        self.0.get(&producer_of(claim)?).copied()
    }

    /// Records a successful join. No transaction of the producer may have ended here since that join was sent.
    pub(super) fn note_join(&mut self, claim: &Claim, id: TransactionId) {
        let Some(producer) = producer_of(claim) else { return };
        if self.0.len() >= PRODUCERS_MAX && !self.0.contains_key(&producer) {
            self.0.pop_first();
        }
        let newest = self.0.entry(producer).or_insert(id);
        *newest = id.max(*newest);
    }

    /// Records an end. It adds no producer, because the end may be the delayed copy of one that a former owner has received.
    pub(super) fn note_end(&mut self, decision: &Decision) {
        if let Some(producer) = decision.producer
            && let Some(newest) = self.0.get_mut(&producer)
        {
            *newest = decision.id.max(*newest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transactions::Outcome;

    #[test]
    fn a_producer_is_known_only_after_a_join_and_then_follows_each_newer_end() {
        let producer = ProducerEpoch { producer_id: 1, epoch: 0 };
        let claim = Claim::Producer { producer, name: "shop/eu/p".into(), is_implicit: false, role: None };
        let id = |number| TransactionId { coordinator: 3, number };
        let end = |number| Decision { id: id(number), outcome: Outcome::Aborted, producer: Some(producer) };
        let mut seen = SeenTransactions::default();
        seen.note_end(&end(1));
        assert_eq!(seen.newest(&claim), None);
        seen.note_join(&claim, id(5));
        assert_eq!(seen.newest(&claim), Some(id(5)));
        seen.note_end(&end(6));
        seen.note_end(&end(5));
        assert_eq!(seen.newest(&claim), Some(id(6)));
    }
}
