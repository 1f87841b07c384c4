//! Reading the settled entries of a ledger.

use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::protocol::quorum::Quorum;
use crate::replicas::Wanted;
use crate::view::View;
use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::Digest;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::sync::Arc;

/// Reads a ledger. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub(crate) client: Client,
    pub(crate) id: LedgerId,
    pub(crate) quorum: Quorum,
    pub(crate) digest: Digest,
    /// Shared with the writer of an open ledger.
    pub(crate) view: Arc<View>,
}

impl Reader {
    pub(crate) fn of_record(
        client: Client,
        id: LedgerId,
        record: LedgerMetadata,
    ) -> Result<Self, LedgerError> {
        let (last_entry, length) = match record.state {
            LedgerState::Closed { last_entry, length } => (last_entry, length),
            LedgerState::Open | LedgerState::InRecovery => (None, 0),
        };
        let (quorum, digest) = (quorum_of(id, &record)?, Digest::new(record.digest, &record.password));
        Ok(Self::new(client, id, quorum, digest, Arc::new(View::new(record, last_entry, length))))
    }

    pub(crate) fn new(client: Client, id: LedgerId, quorum: Quorum, digest: Digest, view: Arc<View>) -> Self {
        Self { client, id, quorum, digest, view }
    }

    /// The end of a ledger that is being written, as found by asking.
    pub(crate) fn advance(&self, last_entry: EntryId, length: u64) {
        self.view.advance(last_entry, length);
    }

    /// The ledger.
    pub fn id(&self) -> LedgerId {
        self.id
    }

    /// The last entry that may be read; `None` when there is none. That of a closed ledger is final; of an open one it is
    /// the last add confirmed that its writer in this process has reported, or that was found when it was opened.
    pub fn last_entry(&self) -> Option<EntryId> {
        self.view.last_entry()
    }

    /// Payload bytes up to the last entry.
    pub fn length(&self) -> u64 {
        self.view.length()
    }

    /// Entries from `first` to at most `last`, consecutive, checked by their digests. Stops early at about `max_bytes`, but
    /// gives at least one entry. The caller asks only for acknowledged entries: then a failure is never an absence.
    ///
    /// A damaged copy is reported (see [`Client::bad_replicas`](crate::Client::bad_replicas)), and another one is read.
    /// Cancel-safe.
    pub async fn read(
        &self,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<(EntryId, Bytes)>, LedgerError> {
        self.fetch(Wanted { first, last, bytes: max_bytes }).await
    }

    /// Payload bytes up to and including this entry, which must be an acknowledged one: its header tells. Cancel-safe.
    pub async fn length_at(&self, entry: EntryId) -> Result<u64, LedgerError> {
        let (header, _) = self.read_one(entry).await?;
        Ok(header.length)
    }
}
