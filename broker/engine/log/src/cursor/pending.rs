//! Tracks pending acknowledgements, which take effect only if their transaction commits. They are stored with the
//! cursor, so that a commit turns them into acknowledgements in one write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::batches::full_words;

/// Maximum memory of one cursor's pending acknowledgements.
const BYTES_MAX: usize = 32 << 20;

/// Approximate memory of one pending acknowledgement, without its bit set.
const ACK_BYTES: usize = 160;

/// Maximum number of messages in a batch. A client states the number, and a frame cannot hold more.
const BATCH_MESSAGES_MAX: u32 = 1 << 20;

const FIRST: Position = Position::new(LedgerId(0), EntryId::ZERO);

/// An opaque id of the transaction that has made an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AckOwner(pub u128);

/// The acknowledgement of a whole entry, or of some messages in its batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingAck {
    pub position: Position,
    /// The bit set of the acknowledged messages. It is empty if the whole entry is acknowledged.
    pub(super) taken: Vec<u64>,
    /// Number of messages in the batch, unless the whole entry is acknowledged.
    pub size: u32,
}

impl PendingAck {
    /// Creates the acknowledgement of all messages that are not in `remaining`. An empty set means the whole entry.
    pub fn new(position: Position, remaining: &[u64], size: u32) -> Self {
        if remaining.is_empty() {
            return PendingAck { position, taken: Vec::new(), size: 0 };
        }
        let size = size.clamp(1, BATCH_MESSAGES_MAX);
        PendingAck { position, taken: without(full_words(size), remaining), size }
    }

    /// Returns the bit set of the messages that are not acknowledged, or `None` for a whole entry.
    pub fn remaining(&self) -> Option<Vec<u64>> {
        (!self.taken.is_empty()).then(|| without(full_words(self.size), &self.taken))
    }

    /// Returns the number of acknowledged messages, or `None` for a whole entry.
    pub fn messages(&self) -> Option<u32> {
        (!self.taken.is_empty()).then(|| self.taken.iter().map(|word| word.count_ones()).sum())
    }

    /// Returns whether this takes a message of the batch that is not in the bit set `available`.
    pub fn exceeds(&self, available: &[u64]) -> bool {
        without(self.taken.iter().copied(), available).iter().any(|word| *word != 0)
    }

    /// Returns whether this covers more than `earlier`, if both are cumulative.
    pub fn goes_beyond(&self, earlier: &PendingAck) -> bool {
        if self.position != earlier.position {
            return self.position > earlier.position;
        }
        !earlier.taken.is_empty() && (self.taken.is_empty() || self.exceeds(&earlier.taken))
    }

    fn overlaps(&self, other: &PendingAck) -> bool {
        self.taken.is_empty()
            || other.taken.is_empty()
            || self.taken.iter().zip(&other.taken).any(|(mine, theirs)| mine & theirs != 0)
    }

    fn merged(self, other: PendingAck) -> PendingAck {
        let (mut larger, smaller) = if self.size >= other.size { (self, other) } else { (other, self) };
        if smaller.taken.is_empty() {
            return smaller;
        }
        for (word, more) in larger.taken.iter_mut().zip(smaller.taken) {
            *word |= more;
        }
        larger
    }

    fn bytes(&self) -> usize {
        ACK_BYTES + size_of_val(&self.taken[..])
    }
}

fn without(set: impl Iterator<Item = u64>, removed: &[u64]) -> Vec<u64> {
    let removed = removed.iter().copied().chain(std::iter::repeat(0));
    set.zip(removed).map(|(word, removed)| word & !removed).collect()
}

/// The pending acknowledgements of one cursor. No message is pending for two owners, and at most one owner has a
/// cumulative acknowledgement. Cloning is cheap, because the state is copied on write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PendingAcks(Option<Arc<State>>);

#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    individual: BTreeMap<(Position, AckOwner), PendingAck>,
    /// The keys of `individual`, ordered by owner.
    by_owner: BTreeSet<(AckOwner, Position)>,
    cumulative: Option<(AckOwner, PendingAck)>,
    bytes: usize,
}

/// The acknowledgements that one owner had made.
#[derive(Debug, Default)]
pub struct OwnedAcks {
    pub individual: Vec<PendingAck>,
    pub cumulative: Option<PendingAck>,
}

impl PendingAcks {
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns whether the acknowledgements would fit into the memory limit.
    pub fn has_room_for(&self, acks: &[PendingAck]) -> bool {
        self.0.as_ref().map_or(0, |state| state.bytes) + acks.iter().map(PendingAck::bytes).sum::<usize>()
            <= BYTES_MAX
    }

    pub fn cumulative(&self) -> Option<(AckOwner, &PendingAck)> {
        self.0.as_ref()?.cumulative.as_ref().map(|(owner, ack)| (*owner, ack))
    }

    /// Iterates over the individual acknowledgements in order of position.
    pub fn individual(&self) -> impl Iterator<Item = (AckOwner, &PendingAck)> {
        self.0.iter().flat_map(|state| &state.individual).map(|((_, owner), ack)| (*owner, ack))
    }

    /// Iterates over the individual acknowledgements of one entry.
    pub fn at(&self, position: Position) -> impl Iterator<Item = (AckOwner, &PendingAck)> {
        let range = move || (position, AckOwner(0))..=(position, AckOwner(u128::MAX));
        self.0
            .iter()
            .flat_map(move |state| state.individual.range(range()))
            .map(|((_, owner), ack)| (*owner, ack))
    }

    /// Returns all owners that have a pending acknowledgement.
    pub fn owners(&self) -> BTreeSet<AckOwner> {
        self.individual().chain(self.cumulative()).map(|(owner, _)| owner).collect()
    }

    /// Returns the position of the newest entry that has a pending acknowledgement.
    pub(super) fn last(&self) -> Option<Position> {
        let state = self.0.as_ref()?;
        let individual = state.individual.last_key_value().map(|((position, _), _)| *position);
        individual.max(state.cumulative.as_ref().map(|(_, ack)| ack.position))
    }

    /// Returns another owner that has already acknowledged one of the messages of `ack`.
    pub fn rival(&self, owner: AckOwner, ack: &PendingAck, is_cumulative: bool) -> Option<AckOwner> {
        if let Some((other, theirs)) = self.cumulative().filter(|(other, _)| *other != owner) {
            let is_covered =
                ack.position < theirs.position || (ack.position == theirs.position && ack.overlaps(theirs));
            if is_cumulative || is_covered {
                return Some(other);
            }
        }
        let earlier =
            self.individual().take_while(|(_, theirs)| is_cumulative && theirs.position < ack.position);
        let overlapping = self.at(ack.position).filter(|(_, theirs)| ack.overlaps(theirs));
        earlier.chain(overlapping).map(|(other, _)| other).find(|other| *other != owner)
    }

    /// Removes the pending messages from `unacked`, the bit set of an entry with `size` messages, in which an empty
    /// set means all. Returns `None` if none of the entry's messages is pending.
    pub fn deliverable(&self, position: Position, unacked: &[u64], size: u32) -> Option<Vec<u64>> {
        self.at(position).next()?;
        let all = if unacked.is_empty() { full_words(size).collect() } else { unacked.to_vec() };
        Some(self.at(position).fold(all, |left, (_, ack)| {
            if ack.taken.is_empty() { vec![0] } else { without(left.into_iter(), &ack.taken) }
        }))
    }

    /// Adds an acknowledgement. The caller must have checked that it has no [rival](Self::rival).
    pub fn add(&mut self, owner: AckOwner, mut ack: PendingAck, is_cumulative: bool) {
        let state = Arc::make_mut(self.0.get_or_insert_default());
        if is_cumulative {
            let before = state.cumulative.replace((owner, ack));
            return assert!(
                before.is_none_or(|(other, _)| other == owner),
                "only one transaction at a time may have a cumulative acknowledgement"
            );
        }
        if let Some(before) = state.individual.remove(&(ack.position, owner)) {
            state.bytes -= before.bytes();
            ack = ack.merged(before);
        }
        state.bytes += ack.bytes();
        state.by_owner.insert((owner, ack.position));
        state.individual.insert((ack.position, owner), ack);
    }

    /// Returns a copy that has only the individual acknowledgements.
    pub fn without_cumulative(&self) -> PendingAcks {
        let state = self.0.as_deref().filter(|state| !state.individual.is_empty());
        PendingAcks(state.map(|state| Arc::new(State { cumulative: None, ..state.clone() })))
    }

    /// Removes and returns all acknowledgements of an owner.
    pub fn take(&mut self, owner: AckOwner) -> OwnedAcks {
        let Some(state) = self.0.as_mut().map(Arc::make_mut) else { return OwnedAcks::default() };
        let keys = state.by_owner.range((owner, FIRST)..).take_while(|(other, _)| *other == owner);
        let mut individual = Vec::new();
        for (_, position) in Vec::from_iter(keys.copied()) {
            state.by_owner.remove(&(owner, position));
            individual.extend(state.individual.remove(&(position, owner)));
        }
        state.bytes -= individual.iter().map(PendingAck::bytes).sum::<usize>();
        let cumulative = state.cumulative.take_if(|(other, _)| *other == owner).map(|(_, ack)| ack);
        if state.individual.is_empty() && state.cumulative.is_none() {
            self.0 = None;
        }
        OwnedAcks { individual, cumulative }
    }
}
