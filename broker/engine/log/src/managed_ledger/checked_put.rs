//! Writes the record of a managed ledger or cursor conditionally, and finds out whether a write without a
//! response took effect.

use std::time::Duration;

use bytes::Bytes;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version, version_of_put};
use magnetar_proto_base::ids::LedgerId;

use super::deleting::transact_deleting;
use super::error::MlError;
use super::pages::PageChanges;
use crate::failure_log::FailureLog;

/// Maximum number of attempts to write a record while the metadata store is unavailable, after which the
/// topic is closed. Appends continue meanwhile. Each attempt takes seconds, so the retries outlast an outage
/// of several minutes.
const WRITE_ATTEMPTS_MAX: u32 = 120;

/// Delay between two attempts of a metadata write.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

static WRITE_FAILURES: FailureLog =
    FailureLog::new("write the ledger list of a topic or cursor to the metadata store");

/// A transaction that writes `value` if `key` still has `version`. It also creates and deletes the ledgers
/// that the record begins or ceases to list, so that no failure leaves an orphaned ledger.
///
/// If the outcome of an attempt is unknown, the stored value is compared with `value`. No other owner may
/// therefore write the same bytes. A managed ledger's record contains its owner's random id, and a cursor's
/// head contains its write time.
pub(crate) struct CheckedPut {
    /// The name of the managed ledger or cursor, for errors.
    pub(crate) name: String,
    pub(crate) key: String,
    pub(crate) value: Bytes,
    pub(crate) version: Version,
    /// The operation that creates a ledger; see [`magnetar_ledger::Draft::put`].
    pub(crate) created: Option<Op>,
    pub(crate) dropped: Vec<LedgerId>,
    /// The operation that writes a tombstone for the objects that the record ceases to list.
    pub(crate) tombstone: Option<Op>,
}

/// The metadata versions that a [`CheckedPut`] wrote.
pub(crate) struct Versions {
    pub(crate) record: Version,
    pub(crate) created: Option<Version>,
}

impl CheckedPut {
    /// Runs the transaction after writing the record's new pages, and then deletes its obsolete pages.
    pub(super) async fn run_with(
        self,
        pages: PageChanges,
        metadata: SharedMetadata,
        clock: SharedClock,
    ) -> Result<Versions, MlError> {
        let unchanged = Op::Check { key: self.key.clone(), expect: Expect::Version(self.version) };
        for attempt in 1.. {
            match pages.write(&metadata, &unchanged).await {
                Ok(()) => break,
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {
                    return Err(MlError::Fenced(self.name));
                }
                Err(MetadataError::Unavailable(_)) if attempt < WRITE_ATTEMPTS_MAX => {
                    clock.sleep(RETRY_DELAY).await
                }
                Err(error) => return Err(error.into()),
            }
        }
        let versions = self.run(metadata.clone(), clock).await?;
        // A page that stays is deleted by the next owner, or with the managed ledger.
        _ = pages.clean_up(&metadata).await;
        Ok(versions)
    }

    pub(crate) async fn run(self, metadata: SharedMetadata, clock: SharedClock) -> Result<Versions, MlError> {
        let expect = Expect::Version(self.version);
        let put = Op::Put { key: self.key.clone(), value: self.value.clone(), expect, lease: None };
        let puts: Vec<Op> =
            [put].into_iter().chain(self.created.clone()).chain(self.tombstone.clone()).collect();
        let mut attempt = 0;
        loop {
            attempt += 1;
            match transact_deleting(&metadata, puts.clone(), &self.dropped).await {
                Ok(versions) => {
                    WRITE_FAILURES.succeeded();
                    let created = self.created.map(|_| version_of_put(versions.get(1))).transpose()?;
                    return Ok(Versions { record: version_of_put(versions.first())?, created });
                }
                Err(MetadataError::Conflict { .. }) if attempt > 1 => {
                    return self.find_outcome(&metadata).await;
                }
                // The id of the new ledger is in use. Nothing was written, and nobody else owns the record.
                Err(MetadataError::Conflict { key }) if key != self.key => {
                    return Err(MetadataError::Conflict { key }.into());
                }
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) if attempt == 1 => {
                    return Err(MlError::Fenced(self.name));
                }
                Err(MetadataError::Unavailable(reason)) if attempt < WRITE_ATTEMPTS_MAX => {
                    WRITE_FAILURES.failed(clock.now(), &self.name, &reason);
                    clock.sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the versions that an earlier attempt wrote, or `Fenced` if somebody else has written since.
    async fn find_outcome(self, metadata: &SharedMetadata) -> Result<Versions, MlError> {
        let written = async |key: &str, bytes: &Bytes| match metadata.get(key).await? {
            Some(found) if found.bytes == bytes => Ok(found.version),
            _ => Err(MlError::Fenced(self.name.clone())),
        };
        let record = written(&self.key, &self.value).await?;
        if record == self.version {
            return Err(MlError::Fenced(self.name));
        }
        // A changed ledger is being recovered, and its writer must not overwrite that state.
        let created = match &self.created {
            Some(Op::Put { key, value, .. }) => Some(written(key, value).await?),
            _ => None,
        };
        Ok(Versions { record, created })
    }
}
