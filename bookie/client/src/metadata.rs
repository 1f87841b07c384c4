//! Reads and updates a ledger's metadata in the metadata store.

use crate::error::LedgerError;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata, Version};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths::ledger_path;

/// A ledger's metadata, with the store version that a compare-and-set needs.
#[derive(Clone, Debug)]
pub(crate) struct VersionedMetadata {
    pub(crate) metadata: LedgerMetadata,
    pub(crate) version: Version,
}

/// Reads and decodes a ledger's metadata.
pub(crate) async fn read(store: &SharedMetadata, ledger: LedgerId) -> Result<VersionedMetadata, LedgerError> {
    let value = store.get(&ledger_path(ledger)).await?.ok_or(LedgerError::NoSuchLedger(ledger))?;
    let metadata = LedgerMetadata::decode(&value.bytes)
        .map_err(|error| LedgerError::DamagedMetadata { ledger, reason: error.to_string() })?;
    Ok(VersionedMetadata { metadata, version: value.version })
}

/// Updates a ledger's metadata by compare-and-set, starting from `current`, and returns the resulting
/// metadata. `change` returns the metadata to write, or `None` if no write is needed. After a conflict or a
/// write with an unknown outcome, the metadata is read again and `change` is called again.
pub(crate) async fn update(
    store: &SharedMetadata,
    ledger: LedgerId,
    mut current: VersionedMetadata,
    change: impl Fn(&LedgerMetadata) -> Result<Option<LedgerMetadata>, LedgerError>,
) -> Result<VersionedMetadata, LedgerError> {
    /// Maximum number of compare-and-set attempts. Competing owners cannot cause this many conflicts in a
    /// row, so reaching the limit indicates a faulty store.
    const ATTEMPTS: usize = 20;
    for _ in 0..ATTEMPTS {
        let Some(wanted) = change(&current.metadata)? else { return Ok(current) };
        match store.put(&ledger_path(ledger), wanted.encode(), Expect::Version(current.version)).await {
            Ok(version) => return Ok(VersionedMetadata { metadata: wanted, version }),
            // Reading the metadata again shows whether a write with an unknown outcome was applied.
            Err(MetadataError::Conflict { .. } | MetadataError::Unavailable(_)) => {
                current = read(store, ledger).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(LedgerError::Metadata(MetadataError::Unavailable(format!(
        "could not update the metadata of ledger {ledger}: too many conflicting or failed writes"
    ))))
}
