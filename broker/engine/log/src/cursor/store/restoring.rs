//! Finds the last state that a cursor's previous owner has persisted, and writes it back as the new owner.

use magnetar_common::metadata::{Expect, MetadataError, Op, Value, version_of_put};
use magnetar_ledger::{LedgerEnd, LedgerError};
use magnetar_proto_base::ids::LedgerId;

use super::{CursorStore, MAX_INLINE_BYTES};
use crate::cursor::error::{CursorError, DecodeError};
use crate::cursor::head::Head;
use crate::cursor::snapshot::Snapshot;
use crate::cursor::{codec, records};
use crate::managed_ledger::transact_deleting;

/// The last state that the previous owner of a cursor has persisted.
pub(in crate::cursor) struct RecoveredState {
    snapshot: Snapshot,
    /// The deletion of the cursor ledger, if that was left in recovery. It must be applied with the next write of the head.
    ledger_deletion: Option<Op>,
}

impl From<Snapshot> for RecoveredState {
    fn from(snapshot: Snapshot) -> Self {
        RecoveredState { snapshot, ledger_deletion: None }
    }
}

impl CursorStore {
    pub(in crate::cursor) async fn load_head(&mut self) -> Result<Head, CursorError> {
        let found = self.env.metadata.get(&self.key).await?;
        self.decode_head(found.ok_or_else(|| CursorError::NotFound(self.name.clone()))?)
    }

    pub(in crate::cursor) fn decode_head(&mut self, value: Value) -> Result<Head, CursorError> {
        self.version = value.version;
        let head = Head::decode(&value.bytes).map_err(|error| self.corrupt(error))?;
        self.ledger = head.ledger;
        self.next_ledger = head.next_ledger;
        self.has_final_record = head.final_record.is_some();
        Ok(head)
    }

    pub(in crate::cursor) async fn recover_snapshot(
        &mut self,
        head: Head,
    ) -> Result<RecoveredState, CursorError> {
        self.properties = head.properties;
        self.recovered_unused_since_ms = head.unused_since_ms;
        self.recovered_written_ms = head.last_active_ms;
        if let Some(record) = head.final_record {
            // The owner that wrote the record appends nothing more, so its ledger needs no recovery.
            return codec::decode(&record).map(RecoveredState::from).map_err(|error| self.corrupt(error));
        }
        let recorded = match head.ledger {
            None => None,
            Some(id) => self.last_record(id).await?,
        };
        let in_head = head.snapshot.map(RecoveredState::from);
        recorded.or(in_head).ok_or_else(|| self.corrupt(DecodeError::MissingMarkDelete))
    }

    /// Recovers the cursor ledger and returns its newest snapshot.
    ///
    /// Returns `None` if the ledger is empty or deleted. The caller then falls back to the older position in
    /// the head, and messages acknowledged since then are redelivered.
    async fn last_record(&self, id: LedgerId) -> Result<Option<RecoveredState>, CursorError> {
        let closed = match self.env.ledgers.find_end(id, &self.config.password).await {
            Ok(end) => match self.state_for_head(&end) {
                Some(state) => return Ok(Some(state)),
                None => end.close().await,
            },
            Err(error) => Err(error),
        };
        let reader = match closed {
            Ok(reader) => reader,
            Err(LedgerError::NoSuchLedger(_)) => {
                tracing::warn!(cursor = self.name, ledger = %id, "the cursor ledger does not exist; falling back to the position in the metadata store, \
                     so acknowledged messages may be redelivered");
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        Ok(records::newest_snapshot(&reader, &self.name).await?.map(RecoveredState::from))
    }

    /// Returns the state in the ledger's last entry if it can move into the head. Such a ledger is deleted unclosed.
    fn state_for_head(&self, end: &LedgerEnd) -> Option<RecoveredState> {
        let entry = end.known_last_payload().filter(|entry| entry.len() <= MAX_INLINE_BYTES)?;
        let snapshot = records::whole_snapshot(entry).filter(|snapshot| self.fits_head(snapshot))?;
        Some(RecoveredState { snapshot, ledger_deletion: Some(end.deletion()) })
    }

    /// Writes the head after a recovery, and returns the state. Fails with `Fenced` if the recovery must be repeated,
    /// because the head or the metadata of its ledger has changed.
    pub(in crate::cursor) async fn write_recovered(
        &mut self,
        state: RecoveredState,
    ) -> Result<Snapshot, CursorError> {
        let RecoveredState { snapshot, ledger_deletion } = state;
        let Some(deletion) = ledger_deletion else {
            self.write_final_head(snapshot.clone()).await?;
            return Ok(snapshot);
        };
        let value = self.head(None, snapshot.clone()).encode();
        let expect = Expect::Version(self.version);
        let ops = vec![Op::Put { key: self.key.clone(), value, expect, lease: None }, deletion];
        let versions = match transact_deleting(&self.env.metadata, ops, self.next_ledger.as_slice()).await {
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {
                return Err(CursorError::Fenced(self.name.clone()));
            }
            written => written?,
        };
        self.version = version_of_put(versions.first())?;
        self.ledger = None;
        self.next_ledger = None;
        Ok(snapshot)
    }
}
