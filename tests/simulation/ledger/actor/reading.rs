//! Reads one entry from any replica, as `magnetar_ledger`'s shell around [`HedgedRead`] does. That shell's
//! tracking of slow or failed bookies is omitted, because it only changes the order of the requests.

use super::Wire;
use crate::messages::{ActorId, HostId, Tag};
use crate::outside::Outside;
use crate::queue::Time;
use magnetar_ledger::protocol::fencing::{Answer, FoundEntry};
use magnetar_ledger::protocol::hedged::{HedgedRead, Miss, Step, slots_in_order};
use magnetar_ledger::protocol::quorum::Quorum;
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::v2::Flags;
use std::collections::BTreeMap;
use std::time::Duration;

/// A read of one entry that is in progress.
pub(super) struct Reading {
    entry: EntryId,
    hosts: Vec<HostId>,
    machine: HedgedRead,
    /// The send time of each pending request, by ensemble slot.
    asked_at: BTreeMap<usize, Time>,
}

/// The reason why a read did not return its entry.
pub(super) enum Failed {
    /// Every replica reported the entry as missing.
    Denied,
    /// No replica returned the entry, but at least one may have it.
    Unreadable,
}

impl Reading {
    /// Prepares a read. [`advance`](Self::advance) sends the requests.
    pub(super) fn new(
        outside: &mut Outside,
        wire: &Wire,
        quorum: Quorum,
        record: &LedgerMetadata,
        entry: EntryId,
    ) -> Self {
        let slots = slots_in_order(quorum, entry, wire.ledger);
        let machine = HedgedRead::new(slots, time(outside.now), &mut outside.speculation);
        let hosts = outside.hosts_of(record.ensemble_of(entry));
        Self { entry, hosts, machine, asked_at: BTreeMap::new() }
    }

    /// Sends the requests that are due. Returns `None` while the read is in progress; the actor then calls
    /// this again at its next timer.
    pub(super) fn advance(
        &mut self,
        outside: &mut Outside,
        me: ActorId,
        epoch: u64,
        wire: &Wire,
    ) -> Option<Failed> {
        loop {
            match self.machine.poll(time(outside.now), &mut outside.speculation) {
                Step::Ask(slot) => {
                    outside.second_reads += u64::from(!self.asked_at.is_empty());
                    self.asked_at.insert(slot, outside.now);
                    let tag = Tag::Ask { slot, entry: Some(self.entry) };
                    let request = wire.read(Some(self.entry), Flags::NONE);
                    outside.send_to_bookie(me, epoch, self.hosts[slot], tag, request);
                }
                Step::Wait(until) => {
                    if let Some(until) = until {
                        // The deadline is rounded up to a whole microsecond, because otherwise simulated time
                        // would not advance.
                        let until = Time::try_from(until.as_nanos().div_ceil(1000)).unwrap_or(Time::MAX);
                        outside.timer(me, epoch, until.saturating_sub(outside.now));
                    }
                    return None;
                }
                Step::NoSuchEntry => return Some(Failed::Denied),
                Step::Unreadable => return Some(Failed::Unreadable),
            }
        }
    }

    /// Handles a replica's response, which may belong to an earlier entry. If no entry is returned, the
    /// caller must call [`advance`](Self::advance).
    pub(super) fn on_answer(
        &mut self,
        outside: &mut Outside,
        slot: usize,
        entry: EntryId,
        answer: Answer,
    ) -> Option<FoundEntry> {
        if entry != self.entry {
            return None;
        }
        let asked_at = self.asked_at.remove(&slot)?;
        let miss = match answer {
            Answer::Entry(_) | Answer::Absent => {
                outside.speculation.on_answer(time(outside.now - asked_at));
                if let Answer::Entry(found) = answer {
                    return Some(found);
                }
                Miss::Absent
            }
            Answer::Unknown => Miss::Unreadable,
        };
        self.machine.on_miss(miss);
        None
    }
}

fn time(at: Time) -> Duration {
    Duration::from_micros(at)
}
