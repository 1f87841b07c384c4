//! Reads and starts the ranges from which ledger ids are allocated. A range is named by the upper 32 bits of its ids.
//!
//! The ledger client and the restore mode use this module. It allocates no ids.

use crate::clock::SharedClock;
use crate::layout;
use crate::metadata::{Expect, MetadataError, SharedMetadata};

/// Maximum value of each 32-bit half of a ledger id. Apache BookKeeper reads both halves as signed integers.
pub const HALF_MAX: u64 = i32::MAX as u64;
/// One hour in milliseconds. The upper half of a new id range is at least the number of hours since 1970. The
/// range is therefore unused even after another restore, and ids stay below 2^53, which every JSON parser
/// represents exactly.
const HOUR_MS: u64 = 3_600_000;

/// Returns the highest range that is registered in the metadata store, or 0 if there is none.
pub async fn registered(store: &SharedMetadata) -> Result<u64, MetadataError> {
    let names = store.children(layout::LEDGER_IDS_LONG).await?;
    let ranges = names.iter().filter_map(|name| name.strip_prefix("HOB-")?.parse().ok());
    Ok(ranges.max().unwrap_or(0))
}

/// Registers a range above `range`, and returns it. All clients allocate from the highest registered range.
pub async fn start_above(
    store: &SharedMetadata,
    clock: &SharedClock,
    range: u64,
) -> Result<u64, MetadataError> {
    let high = (range + 1).max(clock.unix_ms() / HOUR_MS);
    if high > HALF_MAX {
        return Err(MetadataError::Refused("all ledger ids are exhausted".into()));
    }
    // Pulsar's clients check only this key to decide whether ranges above 0 exist.
    store.put(layout::LEDGER_IDS_LONG, bytes::Bytes::new(), Expect::Any).await?;
    store.next_sequence(&layout::long_ledger_ids(high)).await?;
    Ok(high)
}
