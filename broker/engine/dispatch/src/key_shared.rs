//! Dispatches a Key_Shared subscription. The messages of a key go to one consumer in order, and only one
//! consumer at a time has unacknowledged messages of a key.
//!
//! PIP-379 reduces to one condition: an entry of hash slot `s` may go to the owner of `s` only if no other
//! consumer holds an entry of `s`. When a membership change moves `s`, the new owner therefore waits until
//! the previous one has acknowledged or released all its entries of `s`. The slot is then *draining*. Only
//! that slot waits, never a whole consumer.

use std::time::Duration;

use magnetar_common::collections::HashMap;
use magnetar_proto_base::ids::Position;

use super::buckets::Buckets;
use super::members::Members;
use super::pending::PendingEntry;
use super::pool::Pool;
use super::ring::Ring;
pub use super::sticky::STICKY_RANGE;
use super::sticky::Sticky;
use super::{Action, ConsumerId, ConsumerSpec, EntryInfo, JoinError, Limits, Offer, WaitsFor, Want};

/// The strategy that assigns hash slots to consumers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Routing {
    AutoSplit,
    Sticky,
    /// Fixed hash buckets, used by stream consumers that share a segment of a scalable topic.
    Buckets,
}

#[derive(Debug)]
enum Owners {
    Ring(Ring),
    Sticky(Sticky),
    Buckets(Buckets),
}

/// The dispatcher of a Key_Shared subscription.
#[derive(Debug)]
pub struct KeyShared {
    pub(super) pool: Pool,
    owners: Owners,
    /// Whether per-key order is sacrificed for throughput. If so, neither draining slots nor held-back
    /// entries block later entries.
    out_of_order: bool,
    /// The consumer that holds unacknowledged entries of each slot, and their number. All such entries of a
    /// slot are at one consumer, unless `out_of_order` is set.
    in_flight: HashMap<u32, (ConsumerId, u32)>,
}

impl KeyShared {
    pub fn new(routing: Routing, out_of_order: bool, limits: Limits) -> Self {
        let owners = match routing {
            Routing::AutoSplit => Owners::Ring(Ring::default()),
            Routing::Sticky => Owners::Sticky(Sticky::default()),
            Routing::Buckets => Owners::Buckets(Buckets::default()),
        };
        KeyShared { pool: Pool::new(limits), owners, out_of_order, in_flight: HashMap::default() }
    }

    pub fn routing(&self) -> Routing {
        match self.owners {
            Owners::Ring(_) => Routing::AutoSplit,
            Owners::Sticky(_) => Routing::Sticky,
            Owners::Buckets(_) => Routing::Buckets,
        }
    }

    pub fn out_of_order(&self) -> bool {
        self.out_of_order
    }

    /// Returns the number of draining slots, and the number of their entries that previous owners still hold.
    pub fn draining(&self) -> (usize, u64) {
        let moved = self.in_flight.iter().filter(|(slot, (holder, _))| self.owner(**slot) != Some(*holder));
        moved.fold((0, 0), |(slots, entries), (_, (_, n))| (slots + 1, entries + u64::from(*n)))
    }

    pub(super) fn slot(&self, tag: Option<u32>) -> Option<u32> {
        let hash = tag.unwrap_or(0);
        Some(match &self.owners {
            Owners::Ring(_) => Ring::slot(hash),
            Owners::Sticky(_) => hash % STICKY_RANGE,
            Owners::Buckets(buckets) => buckets.slot(hash),
        })
    }

    pub(super) fn owner(&self, slot: u32) -> Option<ConsumerId> {
        match &self.owners {
            Owners::Ring(ring) => ring.owner(slot),
            Owners::Sticky(sticky) => sticky.owner(slot),
            Owners::Buckets(buckets) => buckets.owner(slot),
        }
    }

    pub(super) fn members(&self) -> &Members {
        &self.pool.members
    }

    pub(super) fn members_mut(&mut self) -> &mut Members {
        &mut self.pool.members
    }

    pub(super) fn add(&mut self, spec: ConsumerSpec, _now: Duration) -> Result<Vec<Action>, JoinError> {
        match &mut self.owners {
            Owners::Ring(ring) => ring.add(spec.id, &spec.name),
            Owners::Sticky(sticky) => sticky.add(spec.id, &spec.ranges).map_err(JoinError::Ranges)?,
            Owners::Buckets(buckets) => buckets.add(spec.id, &spec.ranges).map_err(JoinError::Ranges)?,
        }
        self.pool.members.add(&spec);
        Ok(Vec::new())
    }

    pub(super) fn remove(&mut self, id: ConsumerId, _now: Duration) -> Vec<Action> {
        match &mut self.owners {
            Owners::Ring(ring) => ring.remove(id),
            Owners::Sticky(sticky) => sticky.remove(id),
            Owners::Buckets(buckets) => buckets.remove(id),
        }
        let released = self.pool.take_back(id, None, false);
        self.remove_in_flight(&released);
        self.pool.members.remove(id);
        Vec::new()
    }

    /// Removes entries that no consumer holds any more from the in-flight counts of their slots.
    fn remove_in_flight(&mut self, released: &[PendingEntry]) {
        for slot in released.iter().filter_map(|held| held.tag) {
            if let Some((_, n)) = self.in_flight.get_mut(&slot) {
                *n -= 1;
                if *n == 0 {
                    self.in_flight.remove(&slot);
                }
            }
        }
    }

    pub(super) fn acked(&mut self, position: Position) {
        if let Some(held) = self.pool.acked(position) {
            self.remove_in_flight(&[held]);
        }
    }

    pub(super) fn acked_up_to(&mut self, last: Position) {
        let released = self.pool.acked_up_to(last);
        self.remove_in_flight(&released);
    }

    pub(super) fn redeliver(&mut self, id: ConsumerId, positions: Option<&[Position]>) -> Vec<Action> {
        let released = self.pool.take_back(id, positions, true);
        self.remove_in_flight(&released);
        Vec::new()
    }

    /// Returns the owner of the slot if it can receive an entry of that slot now.
    fn ready(&self, slot: u32) -> Option<ConsumerId> {
        let owner = self.owner(slot)?;
        let free = self.drained_by(slot, owner).is_none();
        (free && self.pool.members.available(owner)).then_some(owner)
    }

    /// Returns the slot's previous owner if it still holds entries that the new owner must wait for.
    fn drained_by(&self, slot: u32, owner: ConsumerId) -> Option<ConsumerId> {
        let (holder, _) = self.in_flight.get(&slot)?;
        (!self.out_of_order && *holder != owner).then_some(*holder)
    }

    pub(super) fn waits_for(&self, slot: u32) -> WaitsFor {
        let Some(owner) = self.owner(slot) else { return WaitsFor::Owner };
        match self.drained_by(slot, owner) {
            Some(holder) => WaitsFor::Draining(holder),
            None if !self.pool.members.available(owner) => WaitsFor::Consumer(owner),
            None => WaitsFor::Nothing,
        }
    }

    pub(super) fn want(&mut self) -> Want {
        if !self.pool.open() {
            return Want::Nothing;
        }
        // Readiness is cached per slot, because many entries share few slots and a slot's readiness does not
        // change within one pass.
        let mut is_ready: HashMap<u32, bool> = HashMap::default();
        let candidates: Vec<Position> = self
            .pool
            .replay
            .iter()
            .filter(|(_, slot)| {
                let slot = slot.unwrap_or(0);
                *is_ready.entry(slot).or_insert_with(|| self.ready(slot).is_some())
            })
            .map(|(position, _)| position)
            .take(self.pool.limits.replay_batch)
            .collect();
        if !candidates.is_empty() {
            return Want::Replay(candidates);
        }
        if self.pool.may_look_ahead() { Want::New } else { Want::Nothing }
    }

    pub(super) fn offer(&mut self, entry: &EntryInfo) -> Offer {
        if !self.pool.open() {
            return Offer::Refused;
        }
        let slot = self.slot(entry.tag);
        let key = slot.unwrap_or(0);
        let replayed = self.pool.replay.contains(entry.position);
        if !replayed && !self.pool.may_look_ahead() {
            return Offer::Refused;
        }
        let overtakes = !replayed && !self.out_of_order && self.pool.replay.has_tag(key);
        match self.ready(key) {
            Some(owner) if !overtakes => {
                let (holder, count) = self.in_flight.entry(key).or_insert((owner, 0));
                assert!(
                    self.out_of_order || *holder == owner,
                    "only one consumer at a time may hold unacknowledged messages of a key"
                );
                *count += 1;
                self.pool.assign(owner, entry, slot)
            }
            _ => self.pool.hold(entry.position, slot),
        }
    }
}
