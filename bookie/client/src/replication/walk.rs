//! Scans the metadata of all ledgers. The scan is paged because the metadata may not fit in memory, and
//! throttled to limit the load on the metadata store.

use super::share::WorkShare;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths::{ROOT, parse_ledger_path};
use std::time::Duration;

/// Maximum number of ledger metadata records that one request reads.
const PAGE_SIZE: usize = 500;
/// Delay between two pages, which limits a scan to 5,000 records per second.
const PAGE_DELAY: Duration = Duration::from_millis(100);

/// A resumable scan over the metadata of all ledgers.
pub(crate) struct LedgerScan {
    store: SharedMetadata,
    clock: SharedClock,
    /// The first digit of the ledger directories that are being scanned. Scanning by digit skips the other
    /// keys below the root, which start with letters.
    digit: u8,
    after: Option<String>,
    pages: u64,
    pause: Duration,
}

impl LedgerScan {
    pub(crate) fn new(store: SharedMetadata, clock: SharedClock) -> Self {
        Self { store, clock, digit: 0, after: None, pages: 0, pause: PAGE_DELAY }
    }

    /// Throttles the scan to this bookie's share of the cluster-wide rate. Use this for scans that every
    /// bookie runs.
    pub(super) fn within(self, share: WorkShare) -> Self {
        Self { pause: PAGE_DELAY.max(share.time_for(PAGE_SIZE)), ..self }
    }

    /// Returns the next non-empty page of ledgers, or `None` at the end. A ledger whose metadata cannot be
    /// decoded is logged, skipped and counted in `unreadable`. After an error, calling this again retries the
    /// same page. Cancel-safe.
    pub(crate) async fn next(
        &mut self,
        unreadable: &mut u64,
    ) -> Result<Option<Vec<(LedgerId, LedgerMetadata)>>, MetadataError> {
        while self.digit < 10 {
            if self.pages > 0 && self.after.is_some() {
                self.clock.sleep(self.pause).await;
            }
            let prefix = format!("{ROOT}/{}", self.digit);
            let page = self.store.scan(&prefix, self.after.as_deref(), PAGE_SIZE).await?;
            self.pages += 1;
            match page.last() {
                Some((last, _)) if page.len() == PAGE_SIZE => self.after = Some(last.clone()),
                _ => (self.digit, self.after) = (self.digit + 1, None),
            }
            let mut ledgers = Vec::with_capacity(page.len());
            for (key, value) in page {
                let Some(ledger) = parse_ledger_path(&key) else { continue };
                match LedgerMetadata::decode(&value.bytes) {
                    Ok(record) => ledgers.push((ledger, record)),
                    Err(error) => {
                        *unreadable += 1;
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

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use magnetar_common::clock::SystemClock;
    use magnetar_common::metadata::{Expect, MemoryStore};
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
        ids.extend([2_147_483_646, 2_147_483_647, i64::MAX as u64]);
        for id in &ids {
            put(&ledger_path(LedgerId(*id)), record.encode()).await;
        }
        put(&ledger_path(LedgerId(77_777)), "BookieMetadataFormatVersion\t2\n".into()).await;
        for key in ["/ledgers/LAYOUT", "/ledgers/available/b", "/ledgers/underreplication/LAYOUT"] {
            put(key, Bytes::new()).await;
        }
        let mut walk = LedgerScan::new(store.clone(), Arc::new(SystemClock::default()));
        let (mut met, mut unreadable) = (Vec::new(), 0);
        while let Some(page) = walk.next(&mut unreadable).await.expect("a page") {
            met.extend(page.into_iter().map(|(ledger, _)| ledger.0));
        }
        met.sort_unstable();
        assert_eq!((met, unreadable), (ids, 1));
    }
}
