//! Tracks which transactions are open in a topic, and which entries were aborted. This module does no IO.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use magnetar_proto_base::ids::{LedgerId, Position};

use super::resends::{Fingerprint, RecentEntries};
use super::{Claim, Outcome, PositionSet, ProducerEpoch, TransactionId, TransactionInfo};
use crate::mailbox::Reply;
use crate::request::Name;

/// The open transactions and the aborted entries of a topic.
///
/// Invariant: every entry of a transaction without a durable marker is at or after the first key of `firsts`.
#[derive(Default)]
pub(crate) struct Table {
    pub(super) open: BTreeMap<TransactionId, Open>,
    /// The first entry of each transaction that has entries and no durable marker.
    firsts: BTreeMap<Position, TransactionId>,
    /// The claims that a coordinator has verified since the topic was loaded, until their transaction ends.
    verified: BTreeMap<Claim, TransactionId>,
    /// The entries and markers of aborted transactions. Readers outside the topic's task share snapshots of the set.
    pub(super) aborted: Arc<PositionSet>,
    /// The transactions whose markers have not been appended yet, because the log was not writable.
    pub(crate) markers_due: VecDeque<TransactionId>,
    /// Number of transactions that were committed since the topic was loaded.
    pub(super) commits: u64,
    pub(super) aborts: u64,
}

/// A transaction that has joined the topic, or whose entries or acknowledgements were found at the load.
#[derive(Default)]
pub(super) struct Open {
    /// The coordinator's description, which is missing for a moment after a load.
    pub(super) info: Option<TransactionInfo>,
    claims: Vec<Claim>,
    /// The transaction's first entry, which may not be durable yet. It is `None` again once the marker is durable.
    pub(super) first: Option<FirstEntry>,
    /// The durable entries.
    pub(super) entries: PositionSet,
    pub(super) recent: RecentEntries,
    /// The subscriptions whose stored cursors may have pending acknowledgements of the transaction.
    pub(super) subscriptions: BTreeSet<Name>,
    pub(super) ending: Option<Ending>,
    /// Whether the transaction was already open at the previous inquiry, or at the load.
    pub(super) is_old: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FirstEntry {
    pub(crate) position: Position,
    /// The index of the entry's first message, if the topic is indexed and the index is known.
    pub(crate) index: Option<u64>,
    pub(crate) producer: Option<ProducerEpoch>,
}

/// The state of a transaction whose outcome the topic is recording.
pub(super) struct Ending {
    pub(super) outcome: Outcome,
    /// Whether a write of the outcome has succeeded, which a former owner of the topic could not have made.
    pub(super) has_written: bool,
    /// The callers that wait until the outcome is durable. Each receives `has_written`.
    pub(super) replies: Vec<Reply<bool>>,
}

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn aborted(&self) -> &Arc<PositionSet> {
        &self.aborted
    }

    /// Returns the transaction that holds up readers, and its first entry.
    pub(super) fn oldest(&self) -> Option<(TransactionId, FirstEntry)> {
        let (_, id) = self.firsts.first_key_value()?;
        Some((*id, self.open[id].first.expect("a transaction in `firsts` has a first entry")))
    }

    /// Returns the transaction of a claim that the coordinator has verified.
    pub(super) fn verified(&self, claim: &Claim) -> Option<TransactionId> {
        self.verified.get(claim).copied()
    }

    /// Returns whether the transaction may still add entries and acknowledgements.
    pub(crate) fn accepts(&self, id: TransactionId) -> bool {
        self.open.get(&id).is_some_and(|open| open.ending.is_none())
    }

    pub(crate) fn has_entries(&self, id: TransactionId) -> bool {
        self.open.get(&id).is_some_and(|open| open.first.is_some())
    }

    /// Records that the coordinator has verified a claim. Returns false if the transaction is already ending.
    pub(super) fn join(&mut self, claim: &Claim, info: TransactionInfo) -> bool {
        let id = info.id;
        let open = self.open.entry(id).or_default();
        if open.ending.is_some() {
            return false;
        }
        open.info = Some(info);
        if self.verified.insert(claim.clone(), id) != Some(id) {
            open.claims.push(claim.clone());
        }
        true
    }

    /// Records that a subscription has pending acknowledgements of the transaction.
    pub(crate) fn note_subscription(&mut self, id: TransactionId, subscription: &Name) {
        let open = self.open.entry(id).or_insert_with(|| Open { is_old: true, ..Open::default() });
        open.subscriptions.insert(subscription.clone());
    }

    /// Records that an entry of the transaction was appended, or was found in the log.
    pub(crate) fn note_entry(&mut self, id: TransactionId, entry: FirstEntry) {
        let open = self.open.entry(id).or_insert_with(|| Open { is_old: true, ..Open::default() });
        assert!(open.ending.is_none(), "no entry of a transaction may follow its marker");
        if open.first.is_none() {
            open.first = Some(entry);
            self.firsts.insert(entry.position, id);
        }
    }

    /// Remembers an entry of an open transaction, so that a resent copy is recognised.
    pub(crate) fn note_fingerprint(
        &mut self,
        id: TransactionId,
        position: Position,
        fingerprint: Fingerprint,
    ) {
        let open = self.open.get_mut(&id).expect("an entry is noted before its fingerprint");
        open.recent.push(position, fingerprint);
    }

    pub(crate) fn has_fingerprint(&self, id: TransactionId, fingerprint: Fingerprint) -> bool {
        self.open.get(&id).is_some_and(|open| open.recent.contains(fingerprint))
    }

    /// Records that an entry of the transaction is durable.
    pub(crate) fn confirm_entry(&mut self, id: TransactionId, position: Position) {
        let open = self.open.get_mut(&id).expect("a transaction stays open until its marker is durable");
        assert!(
            open.first.is_some_and(|first| first.position <= position),
            "readers must stop before an open entry"
        );
        open.entries.insert(position);
    }

    /// Starts recording the outcome. Returns false if that has started before.
    pub(super) fn begin_ending(&mut self, id: TransactionId, outcome: Outcome) -> bool {
        let open = self.open.get_mut(&id).expect("only an open transaction is ended");
        if let Some(ending) = &open.ending {
            assert_eq!(ending.outcome, outcome, "a transaction has only one outcome");
            return false;
        }
        open.ending = Some(Ending { outcome, has_written: false, replies: Vec::new() });
        for claim in open.claims.drain(..) {
            if self.verified.get(&claim) == Some(&id) {
                self.verified.remove(&claim);
            }
        }
        if open.first.is_some() {
            self.markers_due.push_back(id);
        }
        true
    }

    /// Returns the outcome and the producer for the marker of a transaction in `markers_due`.
    pub(crate) fn marker(&self, id: TransactionId) -> (Outcome, Option<ProducerEpoch>) {
        let open = &self.open[&id];
        let ending = open.ending.as_ref().expect("a marker is due only for an ending transaction");
        (ending.outcome, open.first.and_then(|first| first.producer))
    }

    /// Applies a durable marker, after which readers may pass the transaction's entries. `marker` is `None` if the
    /// log can never take one.
    pub(crate) fn confirm_marker(&mut self, id: TransactionId, outcome: Outcome, marker: Option<Position>) {
        let open = self.open.entry(id).or_default();
        let mut entries = std::mem::take(&mut open.entries);
        if outcome == Outcome::Aborted {
            // With the marker, the entries of consecutive aborted transactions form one run.
            if let Some(marker) = marker {
                entries.insert(marker);
            }
            Arc::make_mut(&mut self.aborted).add_all(entries);
        }
        if let Some(first) = open.first.take() {
            self.firsts.remove(&first.position);
        }
        match &mut open.ending {
            Some(ending) => ending.has_written |= marker.is_some(),
            None if open.subscriptions.is_empty() => _ = self.open.remove(&id),
            None => {}
        }
        self.finish_if_durable(id);
    }

    /// Forgets an ending transaction and replies to its callers, once its marker and its cursors are durable.
    pub(super) fn finish_if_durable(&mut self, id: TransactionId) {
        let is_durable = |open: &&mut Open| open.first.is_none() && open.subscriptions.is_empty();
        let Some(ending) = self.open.get_mut(&id).filter(is_durable).and_then(|open| open.ending.take())
        else {
            return;
        };
        self.open.remove(&id);
        match ending.outcome {
            Outcome::Committed => self.commits += 1,
            Outcome::Aborted => self.aborts += 1,
        }
        // A caller that has stopped waiting repeats its request.
        for reply in ending.replies {
            let _ = reply.send(Ok(ending.has_written));
        }
    }

    /// Forgets the aborted entries of the ledgers before `first`.
    pub(super) fn drop_aborted_before(&mut self, first: LedgerId) {
        if self.aborted.first().is_some_and(|oldest| oldest.ledger_id < first) {
            Arc::make_mut(&mut self.aborted).drop_before(first);
        }
    }
}
