//! Chooses bookies for a new ledger, for an ensemble change and for re-replication.
//!
//! The pure function [`place`] makes the choice. This module gathers its input: the registered bookies, their
//! pools, racks and isolation groups, recent failures and free space. The module must never depend on why a bookie
//! is needed.

mod arrivals;
mod isolation;
mod location;
mod select;
mod space;
mod spread;
mod topology;
mod weights;

#[cfg(test)]
mod tests;

pub(crate) use self::arrivals::Replacements;
pub use self::isolation::Isolation;
pub use self::location::Location;
pub use self::select::{Candidate, PlacementError, RackRule, Slot, Trust, place};
pub(crate) use self::space::FreeSpaceCache;
pub(crate) use self::spread::Spread;
pub use self::topology::Topology;
pub(crate) use self::topology::TopologyWatch;

use crate::client::{Client, LedgerOptions};
use crate::protocol::quorum::Slots;
use bytes::Bytes;
use magnetar_common::bookies::ServiceInfo;
use magnetar_common::pools::PoolName;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::collections::BTreeMap;

/// The policy for placing replicas on bookies.
#[derive(Clone, Debug)]
pub struct PlacementPolicy {
    /// Minimum number of racks that the replicas of each entry should span, like BookKeeper's
    /// `minNumRacksPerWriteQuorum`. Default 2. A higher value tolerates more rack failures, but fills small
    /// racks sooner. If there are enough racks of similar size, each replica gets its own rack anyway.
    pub min_racks_per_write_quorum: usize,
    /// Whether placement fails when it cannot span the minimum number of racks. Default false: replicas then
    /// span as many racks as possible.
    pub enforce_min_racks: bool,
    /// Whether bookies with more free space are chosen more often. Default true, which sends each writable
    /// bookie one request per minute while ledgers are being created.
    pub weigh_free_space: bool,
}

impl Default for PlacementPolicy {
    fn default() -> Self {
        Self { min_racks_per_write_quorum: 2, enforce_min_racks: false, weigh_free_space: true }
    }
}

impl PlacementPolicy {
    fn rule(&self) -> RackRule {
        RackRule {
            min_racks_per_write_quorum: self.min_racks_per_write_quorum,
            enforce: self.enforce_min_racks,
        }
    }
}

/// A ledger's placement constraints: its write quorum, its pool and its isolation groups.
#[derive(Clone, Debug)]
pub(crate) struct Constraints {
    write_quorum: usize,
    isolation: Isolation,
}

impl Constraints {
    pub(crate) fn from_options(options: &LedgerOptions) -> Self {
        Self::new(options.write_quorum, &options.custom)
    }

    pub(crate) fn from_metadata(record: &LedgerMetadata) -> Self {
        Self::new(record.write_quorum, &record.custom)
    }

    pub(crate) fn pool(&self) -> &PoolName {
        &self.isolation.servers.pool
    }

    fn new(write_quorum: u32, custom: &BTreeMap<String, Bytes>) -> Self {
        let write_quorum = usize::try_from(write_quorum).unwrap_or(usize::MAX);
        Self { write_quorum, isolation: Isolation::of(custom) }
    }
}

/// Chooses `size` writable bookies for a new ledger, excluding those in `ineligible`.
pub(crate) fn ensemble(
    client: &Client,
    constraints: &Constraints,
    size: usize,
    ineligible: &[BookieId],
) -> Result<Vec<BookieId>, PlacementError> {
    let slots = vec![Slot::Wanted; size];
    let chosen = choose(client, constraints, &slots, ineligible, Trust::First)?;
    let ensemble: Vec<BookieId> = chosen.into_iter().map(|(_, bookie)| bookie).collect();
    debug_assert!(
        (0..size).all(|slot| !ensemble[..slot].contains(&ensemble[slot])),
        "a new ensemble must have a different bookie in every slot"
    );
    Ok(ensemble)
}

/// Replaces the bookies in as many of the `failed` slots as possible, excluding those in `ineligible`. Returns the
/// new ensemble and the slots that changed.
pub(crate) fn replace(
    client: &Client,
    constraints: &Constraints,
    before: &[BookieId],
    failed: Slots,
    ineligible: &[BookieId],
    trust: Trust,
) -> (Vec<BookieId>, Slots) {
    let mut ensemble = before.to_vec();
    let mut changed = Slots::NONE;
    let mut wanted: Vec<usize> = failed.iter().collect();
    let excluded = [before, ineligible].concat();
    while !wanted.is_empty() {
        let slots = slots_of(client, before, |slot| wanted.contains(&slot));
        match choose(client, constraints, &slots, &excluded, trust) {
            Ok(chosen) => {
                for (slot, bookie) in chosen {
                    tracing::warn!(slot, failed = %before[slot], replacement = %bookie, "chose a replacement for a failed or slow bookie in a ledger's ensemble");
                    debug_assert!(
                        !ensemble.contains(&bookie),
                        "a replacement bookie must not already be in the ensemble"
                    );
                    ensemble[slot] = bookie;
                    changed.insert(slot);
                }
                break;
            }
            // Replacing only some of the failed bookies is better than replacing none, so the loop retries
            // with one slot fewer.
            Err(_) => drop(wanted.pop()),
        }
    }
    (ensemble, changed)
}

/// Chooses a bookie to take over the replicas of `slot`. The result is in neither `ensemble` nor `ineligible`.
pub(crate) fn replacement(
    client: &Client,
    constraints: &Constraints,
    ensemble: &[BookieId],
    slot: usize,
    ineligible: &[BookieId],
) -> Result<BookieId, PlacementError> {
    let slots = slots_of(client, ensemble, |at| at == slot);
    let excluded = [ensemble, ineligible].concat();
    let chosen = choose(client, constraints, &slots, &excluded, Trust::First)?;
    let none = PlacementError::TooFewBookies { needed: 1, found: 0 };
    chosen.into_iter().next().map(|(_, bookie)| bookie).ok_or(none)
}

/// Returns whether `by` can take the place of the bookie in `slot` without leaving the pool or a better group, and
/// without a write set that spans fewer racks or regions than before.
pub(crate) fn is_as_good(
    client: &Client,
    constraints: &Constraints,
    ensemble: &[BookieId],
    slot: usize,
    by: &BookieId,
) -> bool {
    let topology = client.topology().now();
    let bookies = client.directory().now();
    let tier = |bookie: &BookieId| {
        let pool = bookies.info(bookie).map_or(constraints.pool(), |info| &info.pool);
        constraints.isolation.tier(&topology, bookie, pool)
    };
    if tier(by).is_none_or(|new| tier(&ensemble[slot]).is_some_and(|old| old < new)) {
        return false;
    }
    let before = Vec::from_iter(ensemble.iter().map(|bookie| location(client, bookie, None)));
    let mut after = before.clone();
    after[slot] = location(client, by, None);
    let spread = |places: &[Location], first: usize, part: fn(&Location) -> &str| {
        let write_set = places.iter().cycle().skip(first).take(constraints.write_quorum.min(places.len()));
        std::collections::BTreeSet::from_iter(write_set.map(part)).len()
    };
    let parts: [fn(&Location) -> &str; 2] = [Location::rack, Location::region];
    (0..ensemble.len()).all(|first| {
        parts.into_iter().all(|part| spread(&after, first, part) >= spread(&before, first, part))
    })
}

/// Returns whether a new ledger could have each bookie of `ensemble`, and none of them has recently failed or been slow.
pub(crate) fn may_write_to(client: &Client, constraints: &Constraints, ensemble: &[BookieId]) -> bool {
    let topology = client.topology().now();
    let bookies = client.directory().now();
    let is_suitable = |(id, info): &(&BookieId, &ServiceInfo)| {
        ensemble.contains(id)
            && constraints.isolation.tier(&topology, id, &info.pool).is_some()
            && !client.pool().is_distrusted(id)
    };
    bookies.writable().filter(is_suitable).count() == ensemble.len()
}

fn slots_of(client: &Client, ensemble: &[BookieId], is_wanted: impl Fn(usize) -> bool) -> Vec<Slot> {
    let slot = |(slot, bookie): (usize, &BookieId)| {
        if is_wanted(slot) { Slot::Wanted } else { Slot::Kept(location(client, bookie, None)) }
    };
    ensemble.iter().enumerate().map(slot).collect()
}

/// Returns the bookie's rack. A rack that an operator configured takes precedence over the one in the
/// bookie's registration.
pub(crate) fn location(client: &Client, bookie: &BookieId, info: Option<&ServiceInfo>) -> Location {
    if let Some(location) = client.topology().now().location(bookie) {
        return location;
    }
    let bookies = client.directory().now();
    let info = info.or_else(|| bookies.info(bookie));
    let announced = info.and_then(|info| info.rack.as_deref()).map(Location::parse);
    announced.unwrap_or_else(Location::unknown)
}

fn choose(
    client: &Client,
    constraints: &Constraints,
    slots: &[Slot],
    excluded: &[BookieId],
    trust: Trust,
) -> Result<Vec<(usize, BookieId)>, PlacementError> {
    let bookies = client.directory().now();
    let topology = client.topology().now();
    let policy = client.placement_policy();
    let excluded = std::collections::BTreeSet::from_iter(excluded);
    let eligible = bookies.writable().filter(|(id, _)| !excluded.contains(id));
    let candidate = |(id, info): (&BookieId, &ServiceInfo)| {
        Some(Candidate {
            id: id.clone(),
            location: location(client, id, Some(info)),
            tier: constraints.isolation.tier(&topology, id, &info.pool)? as u8,
            trusted: !client.pool().is_distrusted(id),
            weight: client.space().free_bytes(id).filter(|_| policy.weigh_free_space),
        })
    };
    let candidates: Vec<Candidate> = eligible.filter_map(candidate).collect();
    // Free space matters only if there are more candidates than slots.
    if policy.weigh_free_space && candidates.len() > slots.len() {
        client.space().refresh(client.pool().context());
    }
    let seed = client.env().random.next_u64();
    match place(slots, constraints.write_quorum, &candidates, policy.rule(), trust, seed) {
        Err(PlacementError::TooFewBookies { needed, found }) if !constraints.pool().is_default() => {
            Err(PlacementError::TooFewInPool { pool: constraints.pool().clone(), needed, found })
        }
        placed => placed,
    }
}
