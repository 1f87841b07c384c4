//! Counts stored messages exactly, from the tallies of whole ledgers and the stamps at the ends of a range.
//!
//! Lags and plans use it through [`crate::History`], and the first index uses the tallies. A ledger without stamps is read
//! once in the background, and its number of messages is unknown until then. This module never estimates.

mod compacted;
mod ranges;
mod scan;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{LedgerList, MlReader};
use magnetar_common::clock::SharedClock;
use magnetar_proto_base::ids::{EntryId, Position};
use magnetar_proto_pulsar::message::Summary;
use magnetar_proto_pulsar::stamp::Count;
use tokio::sync::Mutex;

pub(crate) use self::ranges::Selection;
pub(crate) use self::scan::read_tally;
use self::scan::{Checkpoints, Scan};
use crate::error::TopicError;
use crate::event::Events;
use crate::state::TopicState;

/// Time after which a count reports the remaining ledgers as unknown. A scan of old ledgers goes on in the background.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of entries per read. `READ_BYTES` limits their size.
const READ_ENTRIES: u64 = 4_000;
const READ_BYTES: usize = 512 << 10;

/// A number of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageCount {
    pub messages: u64,
    /// Whether there are more, whose number is not known yet.
    pub is_incomplete: bool,
}

/// The state that a topic keeps for counting.
pub(crate) struct Counts {
    /// The newest stored entry, and the contents of its ledger up to it.
    confirmed: Option<(Position, Count)>,
    /// The lock is held while a ledger without stamps is read, so that a topic reads one at a time.
    checkpoints: Arc<Mutex<Checkpoints>>,
}

impl Counts {
    /// Begins with the contents of the last ledger of a log that was just opened, because that ledger may be resumed.
    pub(crate) fn new(ledgers: &LedgerList) -> Self {
        let with_count = |last: Position| Some((last, ledgers.get(last.ledger_id)?.tally?.count));
        Counts { confirmed: ledgers.last_confirmed().and_then(with_count), checkpoints: Arc::default() }
    }

    /// Counts the next entry, which has become durable. If the entry before it was not counted, the stamps are read instead.
    pub(crate) fn confirm(&mut self, position: Position, summary: &Summary) {
        let before = match position.entry_id.prev() {
            None => Some(Count::default()),
            Some(entry_id) => {
                let previous = Position { entry_id, ..position };
                self.confirmed.filter(|(last, _)| *last == previous).map(|(_, count)| count)
            }
        };
        self.confirmed = before.map(|before| (position, before + Count::of(summary)));
    }
}

/// A snapshot for counting outside the topic's task.
#[derive(Clone)]
pub(crate) struct Counter {
    reader: MlReader,
    confirmed: Option<(Position, Count)>,
    checkpoints: Arc<Mutex<Checkpoints>>,
    events: Events,
    clock: SharedClock,
}

impl TopicState {
    pub(crate) fn counter(&self) -> Result<Counter, TopicError> {
        Ok(Counter {
            reader: self.log.stored()?.reader().with_expired(),
            confirmed: self.counts.confirmed,
            checkpoints: Arc::clone(&self.counts.checkpoints),
            events: self.events.clone(),
            clock: self.env.environment.clock.clone(),
        })
    }
}

impl Counter {
    /// Waits for the right to read ledgers without stamps.
    async fn scan(&self) -> Scan {
        let checkpoints = Arc::clone(&self.checkpoints).lock_owned().await;
        Scan { reader: self.reader.clone(), events: self.events.clone(), checkpoints }
    }

    /// Returns the right to read ledgers without stamps, unless another task has it.
    pub(crate) fn try_scan(&self) -> Option<Scan> {
        let checkpoints = Arc::clone(&self.checkpoints).try_lock_owned().ok()?;
        Some(Scan { reader: self.reader.clone(), events: self.events.clone(), checkpoints })
    }
}

/// Reads one or more entries of a ledger, from exactly `from` up to at most the entry `last`.
async fn read(
    reader: &MlReader,
    from: Position,
    last: EntryId,
) -> Result<Vec<(Position, Bytes)>, TopicError> {
    let entries = (last.0 - from.entry_id.0 + 1).min(READ_ENTRIES);
    let read = reader.read(from, entries as usize, READ_BYTES, Position { entry_id: last, ..from }).await;
    let read = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
    match read.first() {
        Some((first, _)) if *first == from => Ok(read),
        _ => Err(TopicError::NotReady(format!("entry {from} was deleted while it was counted; retry"))),
    }
}
