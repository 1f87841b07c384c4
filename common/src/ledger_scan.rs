//! Scans the metadata of all ledgers. The scan is paged because the metadata may not fit in memory, and
//! throttled to limit the load on the metadata store.

use crate::clock::SharedClock;
use crate::key_scan::KeyScan;
use crate::metadata::{MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths::{ROOT, parse_ledger_path};
use std::time::Duration;

/// Maximum number of ledger metadata records that one request reads.
pub const PAGE_SIZE: usize = 500;
/// Delay after a full page, which limits a scan to 5,000 records per second.
const PAGE_DELAY: Duration = Duration::from_millis(100);

/// A resumable scan over the metadata of all ledgers.
pub struct LedgerScan {
    store: SharedMetadata,
    clock: SharedClock,
    /// The first digit of the ledger directories that are being scanned. Scanning by digit skips the other
    /// keys below the root, which start with letters.
    digit: u8,
    keys: KeyScan,
    /// Number of records in the previous page.
    last_page_len: usize,
    pause: Duration,
    undecodable: Vec<LedgerId>,
}

impl LedgerScan {
    /// Creates a scan that starts at the first ledger.
    pub fn new(store: SharedMetadata, clock: SharedClock) -> Self {
        Self {
            keys: keys_from(&store, 0),
            store,
            clock,
            digit: 0,
            last_page_len: 0,
            pause: PAGE_DELAY,
            undecodable: Vec::new(),
        }
    }

    /// Slows the scan down, so that it waits at least `pause` after a full page.
    pub fn with_pause(self, pause: Duration) -> Self {
        Self { pause: PAGE_DELAY.max(pause), ..self }
    }

    /// Returns the ledgers that were skipped so far, because their metadata cannot be decoded.
    pub fn undecodable(&self) -> &[LedgerId] {
        &self.undecodable
    }

    /// Returns the next non-empty page of ledgers, or `None` at the end. After an error, calling this again
    /// retries the same page. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Vec<(LedgerId, LedgerMetadata)>>, MetadataError> {
        while self.digit < 10 {
            if self.last_page_len > 0 {
                self.clock.sleep(self.pause * self.last_page_len as u32 / PAGE_SIZE as u32).await;
            }
            let page = self.keys.next_page().await?;
            self.last_page_len = page.len();
            if self.keys.is_over() {
                self.digit += 1;
                self.keys = keys_from(&self.store, self.digit);
                self.last_page_len = 0;
            }
            let mut ledgers = Vec::with_capacity(page.len());
            for (key, value) in page {
                let Some(ledger) = parse_ledger_path(&key) else { continue };
                match LedgerMetadata::decode(&value.bytes) {
                    Ok(record) => ledgers.push((ledger, record)),
                    Err(error) => {
                        self.undecodable.push(ledger);
                        tracing::warn!(%ledger, %error, "could not decode a ledger's metadata; skipping the ledger, which may be \
                             under-replicated");
                    }
                }
            }
            if !ledgers.is_empty() {
                return Ok(Some(ledgers));
            }
        }
        Ok(None)
    }
}

/// Returns a scan of the ledger directories that start with `digit`.
fn keys_from(store: &SharedMetadata, digit: u8) -> KeyScan {
    KeyScan::new(store.clone(), &format!("{ROOT}/{digit}"), PAGE_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::metadata::{Expect, MemoryStore};
    use bytes::Bytes;
    use magnetar_proto_base::ids::EntryId;
    use magnetar_proto_bookkeeper::BookieId;
    use magnetar_proto_bookkeeper::entry::DigestType;
    use magnetar_proto_bookkeeper::metadata_format::LedgerState;
    use magnetar_proto_bookkeeper::paths::ledger_path;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    #[tokio::test]
    async fn the_scan_returns_every_ledger_once_and_skips_other_keys() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        let record = LedgerMetadata {
            ensemble_size: 1,
            write_quorum: 1,
            ack_quorum: 1,
            state: LedgerState::Open,
            segments: BTreeMap::from([(EntryId::ZERO, vec![BookieId::new("b").expect("an id")])]),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            ctime_ms: None,
            custom: BTreeMap::new(),
            c_token: None,
        };
        let put = async |key: &str, value: Bytes| store.put(key, value, Expect::Any).await.expect("put");
        let mut ids: Vec<u64> = (0..PAGE_SIZE as u64 + 20).collect();
        ids.extend([
            10_000,
            29_999,
            50_000,
            99_999_999,
            100_000_000,
            2_147_483_646,
            2_147_483_647,
            i64::MAX as u64,
        ]);
        for id in &ids {
            put(&ledger_path(LedgerId(*id)), record.encode()).await;
        }
        put(&ledger_path(LedgerId(77_777)), "BookieMetadataFormatVersion\t2\n".into()).await;
        for key in ["/ledgers/LAYOUT", "/ledgers/available/b", "/ledgers/underreplication/LAYOUT"] {
            put(key, Bytes::new()).await;
        }
        let mut walk = LedgerScan::new(store.clone(), Arc::new(SystemClock::default()));
        let mut met = Vec::new();
        while let Some(page) = walk.next().await.expect("a page") {
            met.extend(page.into_iter().map(|(ledger, _)| ledger.0));
        }
        met.sort_unstable();
        assert_eq!(met, ids);
        assert_eq!(walk.undecodable(), [LedgerId(77_777)]);
    }
}
