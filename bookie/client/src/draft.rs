//! Lets a caller create a ledger in its own metadata transaction, together with the record that refers to the
//! ledger. A crash therefore cannot leave an orphaned ledger.

use crate::client::{Client, LedgerOptions};
use crate::error::LedgerError;
use crate::metadata::VersionedMetadata;
use crate::placement::{self, Constraints, PlacementError};
use crate::protocol::quorum::Quorum;
use crate::reused_ids::{self, IdCheck};
use crate::writer::{ClosedLedger, Writer};
use magnetar_common::metadata::{Expect, MetadataError, Op, Version};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::entry::DigestType;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use std::collections::BTreeMap;

/// A ledger that is prepared but not yet created or reopened. The ledger is open once the operation from
/// [`put`](Self::put) is applied.
pub struct Draft {
    id: LedgerId,
    quorum: Quorum,
    record: LedgerMetadata,
    /// The condition on the ledger's stored metadata.
    expect: Expect,
    /// The end of a ledger that is reopened.
    end: Option<ClosedLedger>,
}

impl Draft {
    pub(crate) fn reopened(
        id: LedgerId,
        quorum: Quorum,
        closed: VersionedMetadata,
        end: ClosedLedger,
    ) -> Self {
        let record = LedgerMetadata { state: LedgerState::Open, ..closed.metadata };
        Draft { id, quorum, record, expect: Expect::Version(closed.version), end: Some(end) }
    }

    /// Returns whether the draft reopens a closed ledger.
    pub fn is_reopening(&self) -> bool {
        self.end.is_some()
    }

    /// Returns the payload bytes that the ledger already has.
    pub fn length(&self) -> u64 {
        self.end.map_or(0, |end| end.length)
    }

    /// Returns the id of the ledger.
    pub fn id(&self) -> LedgerId {
        self.id
    }

    /// Returns the metadata operation that opens the ledger. A conflict on its key means that a new id is, or may be,
    /// already in use, or that a closed ledger has changed.
    pub fn put(&self) -> Op {
        Op::Put { key: ledger_path(self.id), value: self.record.encode(), expect: self.expect, lease: None }
    }
}

impl Client {
    /// Prepares a ledger with an id from [`new_id`](Self::new_id), on `ensemble` writable bookies that have
    /// no other ledger with that id. Does not wait for more bookies to register. With any other id, this only
    /// checks that there are enough bookies, and [`Draft::put`] is always rejected.
    pub fn draft(&self, id: LedgerId, options: LedgerOptions) -> Result<Draft, LedgerError> {
        let invalid = |error: &dyn std::fmt::Display| MetadataError::Unavailable(error.to_string());
        let quorum = Quorum::new(options.ensemble, options.write_quorum, options.ack_quorum)
            .map_err(|error| invalid(&error))?;
        let eligible = self.reused_ids().eligible(id);
        let ensemble = self.choose_ensemble(eligible.as_deref(), &options, quorum.ensemble())?;
        let random = self.env().random.next_u64() >> 1;
        let record = LedgerMetadata {
            ensemble_size: options.ensemble,
            write_quorum: options.write_quorum,
            ack_quorum: options.ack_quorum,
            state: LedgerState::Open,
            segments: BTreeMap::from([(EntryId::ZERO, ensemble)]),
            digest: DigestType::Crc32c,
            password: options.password,
            ctime_ms: i64::try_from(self.env().clock.unix_ms()).ok(),
            custom: options.custom,
            c_token: i64::try_from(random).ok(),
        };
        // No key has version 0, so the operation always fails if the id was not checked with the bookies.
        let expect = if eligible.is_some() { Expect::Missing } else { Expect::Version(Version(0)) };
        Ok(Draft { id, quorum, record, expect, end: None })
    }

    /// Prepares a ledger like [`draft`](Self::draft), but with an id from [`reserve_id`](Self::reserve_id).
    #[magnetar_common::boxed]
    pub async fn draft_reserved(&self, id: LedgerId, options: LedgerOptions) -> Result<Draft, LedgerError> {
        let is_unchecked = self.reused_ids().eligible(id).is_some_and(|eligible| eligible.is_empty());
        if is_unchecked && reused_ids::check_for(self, id, &options, false).await == IdCheck::InUse {
            self.ids().start_new_range(id).await?;
        }
        self.draft(id, options)
    }

    /// Allocates an id and prepares a ledger with it. Like [`create`](Self::create), this waits a short time
    /// for enough bookies to register.
    #[magnetar_common::boxed]
    pub async fn new_draft(&self, options: LedgerOptions) -> Result<Draft, LedgerError> {
        loop {
            let id = self.reserve_id().await?;
            if reused_ids::wait_for_eligible(self, id, &options).await? {
                return self.draft(id, options);
            }
            tracing::warn!(ledger = %id, "the ledger id may already be in use; retrying with a new id");
        }
    }

    /// Returns the writer of a ledger that the caller opened by applying [`Draft::put`]. `version` is the
    /// version that the transaction returned for the ledger's key.
    pub fn begin(&self, draft: Draft, version: Version) -> Writer {
        self.reused_ids().forget(draft.id);
        let current = VersionedMetadata { metadata: draft.record, version };
        let end = draft.end.unwrap_or(ClosedLedger { last_entry: None, length: 0 });
        Writer::new(self.clone(), draft.id, draft.quorum, current, end)
    }

    /// Returns the metadata operation that deletes a ledger, like [`delete`](Self::delete). The operation
    /// fails with [`MetadataError::NotFound`] if the ledger does not exist.
    pub fn deletion(id: LedgerId) -> Op {
        Op::Delete { key: ledger_path(id), expect: Expect::Any }
    }

    fn choose_ensemble(
        &self,
        eligible: Option<&[BookieId]>,
        options: &LedgerOptions,
        size: usize,
    ) -> Result<Vec<BookieId>, LedgerError> {
        let bookies = self.directory().now();
        let constraints = Constraints::from_options(options);
        let writable = bookies.writable_in(constraints.pool()).map(|(bookie, _)| bookie.clone());
        let (eligible, ineligible): (Vec<_>, Vec<_>) = writable
            .partition(|bookie| eligible.is_none_or(|eligible| eligible.binary_search(bookie).is_ok()));
        let found = eligible.len();
        match placement::ensemble(self, &constraints, size, &ineligible) {
            Err(PlacementError::TooFewBookies { .. }) if found < size => {
                Err(LedgerError::TooFewRegistered { needed: size, found })
            }
            other => Ok(other?),
        }
    }
}
