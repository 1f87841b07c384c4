//! Finds the message index of an entry by its position, outside the topic's task.

use magnetar_broker_log::managed_ledger::{LedgerList, ManagedLedger, MlReader};
use magnetar_proto_base::ids::Position;

use super::ledger_view::{IndexedPosition, LedgerView};
use crate::delivery::after;
use crate::error::TopicError;

/// An entry's position, and the index that follows its last message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryIndex {
    pub(crate) position: Position,
    pub(crate) end_index: u64,
}

/// A snapshot of an indexed log, for looking up message indexes.
pub(crate) struct Locator {
    list: LedgerList,
    reader: MlReader,
}

impl Locator {
    /// Takes a snapshot of the log, or returns `None` if the log is not indexed.
    pub(crate) fn new(ml: &ManagedLedger) -> Option<Self> {
        ml.ledgers().next_index()?;
        Some(Locator { list: ml.ledgers().clone(), reader: ml.reader() })
    }

    pub(crate) fn ledgers(&self) -> &LedgerList {
        &self.list
    }

    /// Finds the end index of the entry at `position`. A ledger without stamps is read up to that entry,
    /// starting after `known` if that is an earlier entry of the same ledger.
    pub(crate) async fn locate(
        &self,
        position: Position,
        known: Option<EntryIndex>,
    ) -> Result<EntryIndex, TopicError> {
        let id = position.ledger_id;
        let gone = || TopicError::Persistence(format!("entry {position} has no index"));
        let info = self.list.get(id).ok_or_else(gone)?;
        let indexes = info.indexes.ok_or_else(gone)?;
        let view = LedgerView::within(&self.list, self.reader.clone(), id).ok_or_else(gone)?;
        let end_index = if info.entries() == Some(position.entry_id.0 + 1) {
            indexes.end
        } else if view.has_stamps {
            view.stamp(position).await?.and_then(|(_, stamp)| stamp.index).ok_or_else(gone)? + 1
        } else {
            let from = match known
                .filter(|known| known.position.ledger_id == id && known.position <= position)
            {
                Some(known) => IndexedPosition { position: after(known.position), index: known.end_index },
                None => IndexedPosition { position: view.position(0), index: indexes.first },
            };
            view.count_through(from, position).await?
        };
        Ok(EntryIndex { position, end_index })
    }
}
