//! Saves the idempotent producers in the topic's metadata record, so that their state survives
//! the deletion of the ledger with their last snapshot, and never has to be read from an object store.

use std::ops::Range;

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_broker_log::managed_ledger::ManagedLedger;
use magnetar_broker_log::offload::OffloadPolicy;
use magnetar_proto_base::ids::LedgerId;
use prost::Message;

use super::idempotence::Producers;
use super::packed;
use crate::error::TopicError;
use crate::state::TopicState;

/// The topic property that every release reads. Its value is `<index> <base64>`: a snapshot of the producers before the
/// message with that index.
const PROPERTY: &str = "magnetar.producers";
/// Maximum number of producers in [`PROPERTY`], where they take a few KiB.
const PROPERTY_PRODUCERS_MAX: usize = 128;
/// The topic property that has all producers in the [`packed`] encoding, if the other one is full. Its value has the same
/// form. Releases before format version 5 do not maintain it, so it counts only if both have the same index.
const PACKED_PROPERTY: &str = "magnetar.packed-producers";

/// The producers in a topic's record.
#[derive(Default)]
pub(super) struct Saved {
    /// The index before which the producers had this state.
    pub(super) at: u64,
    pub(super) producers: Producers,
    /// Whether no producer is left out. Releases before format version 5 have saved only the latest ones.
    pub(super) is_whole: bool,
}

fn parse<'a>(ml: &'a ManagedLedger, property: &str) -> Option<(u64, &'a str)> {
    let (index, encoded) = ml.property(property)?.split_once(' ')?;
    Some((index.parse().ok()?, encoded))
}

fn saved_at(ml: &ManagedLedger) -> Option<u64> {
    parse(ml, PROPERTY).map(|(at, _)| at)
}

pub(super) fn read(ml: &ManagedLedger) -> Option<Saved> {
    let (at, snapshot) = parse(ml, PROPERTY)?;
    let all = parse(ml, PACKED_PROPERTY).filter(|(packed_at, _)| *packed_at == at);
    if let Some(producers) = all.and_then(|(_, all)| packed::decode(&BASE64_STANDARD.decode(all).ok()?)) {
        return Some(Saved { at, producers, is_whole: true });
    }
    let producers = Producers::decode(&BASE64_STANDARD.decode(snapshot).ok()?[..]).ok()?;
    Some(Saved { at, is_whole: producers.by_id.len() < PROPERTY_PRODUCERS_MAX, producers })
}

fn write(ml: &mut ManagedLedger, at: u64, producers: Producers) {
    let text = |bytes: Vec<u8>| format!("{at} {}", BASE64_STANDARD.encode(bytes));
    let all = (producers.by_id.len() >= PROPERTY_PRODUCERS_MAX).then(|| text(packed::encode(&producers)));
    // The second change is written with the first one or after it.
    ml.set_property_in_background(PACKED_PROPERTY, all);
    let snapshot = producers.most_recent(PROPERTY_PRODUCERS_MAX).encode_to_vec();
    ml.set_property_in_background(PROPERTY, Some(text(snapshot)));
}

fn remove(ml: &mut ManagedLedger) {
    ml.set_property_in_background(PROPERTY, None);
    ml.set_property_in_background(PACKED_PROPERTY, None);
}

/// Returns the index after the ledgers that only an object store has.
pub(super) fn released_end(ml: &ManagedLedger) -> Option<u64> {
    ml.ledgers()
        .iter()
        .rev()
        .find(|(_, info)| info.is_released())
        .and_then(|(_, info)| Some(info.indexes?.end))
}

/// Returns whether the log still has a ledger for each of these indexes.
fn has_ledgers_for(ml: &ManagedLedger, wanted: Range<u64>) -> bool {
    let mut next = wanted.start;
    for indexes in ml.ledgers().iter().filter_map(|(_, info)| info.indexes) {
        if (indexes.first..indexes.end).contains(&next) {
            next = indexes.end;
        }
    }
    next >= wanted.end
}

impl TopicState {
    /// Returns the newest ledger that the bookies may give up to an object store, if the topic offloads at all.
    fn last_offloadable(&self) -> Option<LedgerId> {
        let ml = self.log.stored().ok()?;
        let list = ml.ledgers();
        let offloads = *self.policies.offload() != OffloadPolicy::MANUAL
            || ml.offload_status().was_requested
            || list.iter().any(|(_, info)| info.offload.is_some());
        list.iter().rev().find(|(_, info)| offloads && info.entries().is_some()).map(|(id, _)| id)
    }

    /// Saves the idempotent producers while the bookies still have the closed ledgers, so that publishing can start
    /// while the object store is down. It runs before each trim, which follows each load and each rollover. Returns whether
    /// the producers must be recovered first.
    pub(crate) fn save_producers_for_offloading(&mut self) -> bool {
        let Some(last) = self.index.as_ref().and_then(|_| self.last_offloadable()) else { return false };
        _ = self.save_known_producers(last);
        let is_local = self.log.ledgers().get(last).is_some_and(|info| !info.is_released());
        self.lacks_producers() && is_local && self.can_recover_from_bookies()
    }

    /// Returns whether the recovery of the producers reads no ledger from an object store.
    fn can_recover_from_bookies(&self) -> bool {
        let Ok(ml) = self.log.stored() else { return false };
        released_end(ml).is_none_or(|end| saved_at(ml).is_some_and(|at| at >= end))
    }

    /// Ensures that the idempotent producers can be recovered without the ledgers up to `leaving`. The metadata record
    /// that drops those ledgers is written with this change or after it. Does nothing if their state has not been
    /// recovered since the topic was loaded.
    pub(crate) fn save_known_producers(&mut self, leaving: LedgerId) -> Result<(), TopicError> {
        let now_ms = self.now_ms();
        let offloadable = self.last_offloadable();
        let leaving = offloadable.map_or(leaving, |last| last.max(leaving));
        let Some((index, producers)) =
            self.index.as_ref().and_then(|index| Some((index, index.producers.as_ref()?)))
        else {
            return Ok(());
        };
        let ml = self.log.stored_mut()?;
        let left = ml.ledgers().iter().take_while(|(id, _)| *id <= leaving);
        let Some(kept_from) = left.filter_map(|(_, info)| Some(info.indexes?.end)).max() else {
            return Ok(());
        };
        if index.end < kept_from {
            return Err(TopicError::NotReady(
                "the topic's newest batches are not confirmed as durable yet".into(),
            ));
        }
        let saved_at = saved_at(ml);
        let is_replayable = index.snapshot_at.is_some_and(|at| {
            (kept_from..index.end).contains(&at) && has_ledgers_for(ml, at..saved_at.unwrap_or(at))
        });
        if offloadable.is_none() && is_replayable {
            remove(ml);
        } else if saved_at.is_none_or(|at| at < kept_from) {
            let durable = producers.durable(index.end, now_ms);
            // An empty state spares the recovery a look at the offloaded ledgers.
            if durable.by_id.is_empty() && offloadable.is_none() {
                remove(ml);
            } else {
                write(ml, index.end, durable);
            }
        }
        Ok(())
    }
}
