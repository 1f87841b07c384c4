//! Counts the messages of a ledger whose entries have no counts, by reading it.

use std::collections::BTreeMap;

use magnetar_broker_log::managed_ledger::{MlReader, Tally};
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::stamp::Count;
use tokio::sync::OwnedMutexGuard;

use super::read;
use crate::delivery::after;
use crate::error::TopicError;
use crate::event::{Event, Events};

/// Maximum number of checkpoints of a topic. Each reader in an old ledger needs a few.
const CHECKPOINTS_MAX: usize = 256;

/// The contents of a ledger before each of some positions, from which a later scan continues.
pub(super) type Checkpoints = BTreeMap<Position, Count>;

/// The right to read a topic's ledgers without counts.
pub(crate) struct Scan {
    pub(super) reader: MlReader,
    pub(super) events: Events,
    pub(super) checkpoints: OwnedMutexGuard<Checkpoints>,
}

impl Scan {
    /// Counts a closed ledger with this number of entries, and has the topic record the result.
    pub(crate) async fn tally(&mut self, id: LedgerId, entries: u64) -> Result<Tally, TopicError> {
        let tally = read_tally(&self.reader, Position::new(id, EntryId(entries - 1))).await?;
        self.events.send(Event::Step(Box::new(move |topic| {
            if let Ok(ml) = topic.state.log.stored_mut() {
                ml.record_tally(id, tally);
            }
        })));
        Ok(tally)
    }

    /// Returns the contents of a ledger before each of these entries, which must ascend.
    pub(super) async fn counts_before(
        &mut self,
        id: LedgerId,
        entries: &[u64],
    ) -> Result<Vec<Count>, TopicError> {
        let Some(&first) = entries.first() else { return Ok(Vec::new()) };
        let start = Position::new(id, EntryId::ZERO);
        let known = self.checkpoints.range(start..=Position::new(id, EntryId(first))).next_back();
        let (mut next, mut count) =
            known.map_or((start, Count::default()), |(position, count)| (*position, *count));
        let mut counts = Vec::new();
        for &entry in entries {
            while next.entry_id.0 < entry {
                for (position, stored) in read(&self.reader, next, EntryId(entry - 1)).await? {
                    count = count + Count::of(&parse(position, stored).summary);
                    next = after(position);
                }
            }
            if counts.is_empty() {
                if self.checkpoints.len() >= CHECKPOINTS_MAX {
                    self.checkpoints.pop_first();
                }
                self.checkpoints.insert(next, count);
            }
            counts.push(count);
        }
        Ok(counts)
    }
}

/// Returns the tally of the ledger that ends at `last`. It reads all entries unless the last one has a count.
pub(crate) async fn read_tally(reader: &MlReader, last: Position) -> Result<Tally, TopicError> {
    if let Some(tally) = Tally::of_last(&read(reader, last, last.entry_id).await?[0].1) {
        return Ok(tally);
    }
    let mut tally = Tally::default();
    let mut next = Position { entry_id: EntryId::ZERO, ..last };
    while next <= last {
        for (position, stored) in read(reader, next, last.entry_id).await? {
            let summary = parse(position, stored).summary;
            tally.count = tally.count + Count::of(&summary);
            tally.time_max_ms = tally.time_max_ms.max(summary.publish_time);
            next = after(position);
        }
    }
    Ok(tally)
}
