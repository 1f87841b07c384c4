//! Lets a caller end a recovery in its own metadata transaction, together with the record that refers to the ledger.

use crate::client::Client;
use crate::error::LedgerError;
use crate::metadata::VersionedMetadata;
use crate::protocol::fencing::FoundEntry;
use crate::protocol::record;
use crate::reader::Reader;
use crate::recovery;
use bytes::Bytes;
use magnetar_common::metadata::{Expect, Op};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use magnetar_proto_bookkeeper::paths::ledger_path;
use std::collections::BTreeMap;

/// The end of a fenced ledger, as [`Client::find_end`] has found it. Every entry up to it is durable on an ack quorum.
///
/// A concurrent recovery may find another end, which differs only in unacknowledged entries. The caller must therefore
/// not act on this end before the operation from [`closing`](Self::closing) or [`deletion`](Self::deletion) is applied.
/// Both conflict if the ledger's metadata has changed since the recovery began.
pub struct LedgerEnd {
    client: Client,
    id: LedgerId,
    /// The ledger's metadata, whose state is never `Open`.
    stored: VersionedMetadata,
    last_entry: Option<EntryId>,
    length: u64,
    last_payload: Option<Bytes>,
}

impl LedgerEnd {
    /// `newest` is the highest entry that the recovery has read. If `stored` is closed, its end overrides the given one.
    pub(crate) fn new(
        client: Client,
        id: LedgerId,
        stored: VersionedMetadata,
        last_entry: Option<EntryId>,
        length: u64,
        newest: Option<FoundEntry>,
    ) -> Self {
        let (last_entry, length) = match stored.metadata.state {
            LedgerState::Closed { last_entry, length } => (last_entry, length),
            LedgerState::Open | LedgerState::InRecovery => (last_entry, length),
        };
        let last_payload = newest.filter(|newest| Some(newest.id) == last_entry).map(|last| last.payload);
        Self { client, id, stored, last_entry, length, last_payload }
    }

    /// Returns the ledger's last entry, or `None` if the ledger is empty.
    pub fn last_entry(&self) -> Option<EntryId> {
        self.last_entry
    }

    /// Returns the total payload bytes of the ledger.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the payload of the last entry if the recovery has read it, which is the usual case.
    pub fn known_last_payload(&self) -> Option<Bytes> {
        self.last_payload.clone()
    }

    /// Returns the payload of the last entry, or `None` if the ledger is empty. Reads it from a bookie if necessary.
    #[magnetar_common::boxed]
    pub async fn last_payload(&self) -> Result<Option<Bytes>, LedgerError> {
        let (Some(last), None) = (self.last_entry, &self.last_payload) else {
            return Ok(self.known_last_payload());
        };
        let reader = Reader::from_metadata(self.client.clone(), self.id, self.stored.metadata.clone())?;
        let (_, payload) = reader.read_one(last).await?;
        Ok(Some(payload))
    }

    /// Returns the metadata operation that closes the ledger at this end, or `None` if the ledger is closed already.
    pub fn closing(&self) -> Option<Op> {
        let closed = record::close_recovered(&self.stored.metadata, self.closed_state(), &BTreeMap::new());
        let value = closed.expect("a recovered ledger is never open")?.encode();
        let expect = Expect::Version(self.stored.version);
        Some(Op::Put { key: ledger_path(self.id), value, expect, lease: None })
    }

    /// Returns the metadata operation that deletes the ledger, which need not be closed first.
    pub fn deletion(&self) -> Op {
        Op::Delete { key: ledger_path(self.id), expect: Expect::Version(self.stored.version) }
    }

    /// Closes the ledger in a transaction of its own. The reader has the final end, which may be that of a concurrent
    /// recovery.
    #[magnetar_common::boxed]
    pub async fn close(self) -> Result<Reader, LedgerError> {
        let state = self.closed_state();
        let closed = recovery::close(&self.client, self.id, self.stored, state, &BTreeMap::new()).await?;
        Reader::from_metadata(self.client, self.id, closed.metadata)
    }

    fn closed_state(&self) -> LedgerState {
        LedgerState::Closed { last_entry: self.last_entry, length: self.length }
    }
}
