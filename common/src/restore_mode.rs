//! Stores the restore mode, which holds from a restore of the metadata store until every bookie has compared its ledgers
//! with the restored metadata. Meanwhile bookies drop nothing, topics trim nothing, and a recovery does not take the word
//! of a ledger's listed bookies for where the ledger ends.
//!
//! Bookies, ledger clients and the operator's tools use this module. It must not know how ledgers are compared.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use serde::{Deserialize, Serialize};

use crate::clock::SharedClock;
use crate::metadata::{Expect, MetadataError, SharedMetadata};
use crate::{layout, ledger_id_ranges};

/// The version of the record's format.
const VERSION: u32 = 1;
/// Maximum number of attempts to write the record, which all bookies may be changing at the same time.
const ATTEMPTS_MAX: usize = 64;
/// Maximum number of bookies that a message names.
const NAMED_BOOKIES_MAX: usize = 10;

/// A function that lists the ledgers of the bookie in this process.
pub type ListLedgers =
    Box<dyn Fn() -> BoxFuture<'static, Result<Vec<LedgerId>, MetadataError>> + Send + Sync>;

/// The record that exists while the cluster is in restore mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreMode {
    version: u32,
    /// The first id of the range that began with the mode. It also distinguishes one beginning from the next.
    first_new_ledger: u64,
    /// The bookies that other bookies knew before the restore. The backup may be too old to have their cookies.
    remembered: BTreeSet<String>,
    /// The bookies that have compared their ledgers since the mode last began.
    compared: BTreeSet<String>,
}

impl RestoreMode {
    /// Returns whether the ledger was created after the restore, so that its metadata is up to date.
    pub fn is_new(&self, ledger: LedgerId) -> bool {
        ledger.0 >= self.first_new_ledger
    }

    /// Returns whether the mode has not begun again between `earlier` and this record.
    pub fn continues(&self, earlier: &RestoreMode) -> bool {
        self.first_new_ledger == earlier.first_new_ledger
    }

    /// Returns whether the bookie has compared its ledgers.
    pub fn is_compared(&self, bookie: &BookieId) -> bool {
        self.compared.contains(bookie.as_str())
    }

    /// Returns every bookie that may have entries.
    pub async fn bookies(&self, store: &SharedMetadata) -> Result<BTreeSet<String>, MetadataError> {
        let mut bookies = self.remembered.clone();
        bookies.extend(store.children(layout::COOKIES).await?);
        Ok(bookies)
    }

    /// Returns the bookies that have yet to compare their ledgers.
    pub async fn pending(&self, store: &SharedMetadata) -> Result<BTreeSet<String>, MetadataError> {
        Ok(&self.bookies(store).await? - &self.compared)
    }

    fn encode(&self) -> bytes::Bytes {
        serde_json::to_vec(self).expect("the record has only strings and numbers").into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, MetadataError> {
        let reason = match serde_json::from_slice::<Self>(bytes) {
            Ok(mode) if mode.version == VERSION => return Ok(mode),
            Ok(mode) => format!("it has version {}", mode.version),
            Err(error) => error.to_string(),
        };
        Err(MetadataError::Corrupt(format!(
            "cannot read the record of the restore mode ({reason}); replace it with `magnetar bookie restore-mode begin`"
        )))
    }
}

/// Counts the restores that the client of a metadata store has noticed in the store's responses.
#[derive(Debug, Default)]
pub struct DetectedRestores {
    detected: AtomicU64,
    /// The value of `detected` for which this process has begun the mode.
    recorded: AtomicU64,
    /// A lock that lets only one task of the process begin the mode.
    recording: tokio::sync::Mutex<()>,
}

impl DetectedRestores {
    /// Counts a restore. The store must call this before it returns a response of the restored state.
    pub fn add(&self) {
        self.detected.fetch_add(1, Ordering::SeqCst);
    }

    async fn record(&self, store: &SharedMetadata, clock: &SharedClock) -> Result<(), MetadataError> {
        let _one_at_a_time = self.recording.lock().await;
        let detected = self.detected.load(Ordering::SeqCst);
        if detected > self.recorded.load(Ordering::SeqCst) {
            begin(store, clock, &BTreeSet::new()).await?;
            self.recorded.store(detected, Ordering::SeqCst);
        }
        Ok(())
    }
}

/// Returns the mode, or `None` if it is off. If this process has detected a restore, the mode begins first.
#[crate::boxed]
pub async fn read(store: &SharedMetadata, clock: &SharedClock) -> Result<Option<RestoreMode>, MetadataError> {
    let restores = store.detected_restores();
    // Another task may record a restore while this read is in flight, so the count is taken before it.
    let recorded = restores.map_or(0, |restores| restores.recorded.load(Ordering::SeqCst));
    let mut value = store.get(layout::RESTORE_MODE).await?;
    if let Some(restores) = restores
        && restores.detected.load(Ordering::SeqCst) > recorded
    {
        restores.record(store, clock).await?;
        value = store.get(layout::RESTORE_MODE).await?;
    }
    value.map(|value| RestoreMode::decode(&value.bytes)).transpose()
}

/// Begins the mode, which waits for the `remembered` bookies in addition to those with a cookie. If the mode is already
/// on, every bookie compares its ledgers again, because the record itself may have come from the backup.
#[crate::boxed]
pub async fn begin(
    store: &SharedMetadata,
    clock: &SharedClock,
    remembered: &BTreeSet<String>,
) -> Result<(), MetadataError> {
    // In a new range, no ledger gets the id of one that the backup lacks and that a stopped bookie still has.
    let range = ledger_id_ranges::registered(store).await?;
    let range = ledger_id_ranges::start_above(store, clock, range).await?;
    for _ in 0..ATTEMPTS_MAX {
        let mut mode = RestoreMode {
            version: VERSION,
            first_new_ledger: range << 32,
            remembered: remembered.clone(),
            compared: BTreeSet::new(),
        };
        let mut expect = Expect::Missing;
        if let Some(value) = store.get(layout::RESTORE_MODE).await? {
            expect = Expect::Version(value.version);
            if let Ok(earlier) = RestoreMode::decode(&value.bytes) {
                mode.remembered.extend(earlier.remembered);
                // Concurrent callers can start the same range. A comparison for one of them must not count for the other.
                mode.first_new_ledger = mode.first_new_ledger.max(earlier.first_new_ledger + 1);
            }
        }
        match store.put(layout::RESTORE_MODE, mode.encode(), expect).await {
            Ok(_) => {
                tracing::warn!(
                    "the metadata store was restored from a backup; the cluster is in restore mode until every \
                     bookie has compared its ledgers with the metadata"
                );
                return Ok(());
            }
            Err(MetadataError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Err(MetadataError::Conflict { key: layout::RESTORE_MODE.into() })
}

/// Records that a bookie has compared its ledgers, and ends the mode if no other bookie is pending. `during` is the mode
/// from before the comparison. Does nothing if the mode has ended or begun again since then. Idempotent.
#[crate::boxed]
pub async fn report_compared(
    store: &SharedMetadata,
    bookie: &BookieId,
    during: &RestoreMode,
) -> Result<(), MetadataError> {
    for _ in 0..ATTEMPTS_MAX {
        let Some(value) = store.get(layout::RESTORE_MODE).await? else { return Ok(()) };
        let mut mode = RestoreMode::decode(&value.bytes)?;
        if !mode.continues(during) {
            return Ok(());
        }
        let is_news = mode.compared.insert(bookie.to_string());
        let is_complete = mode.pending(store).await?.is_empty();
        let expect = Expect::Version(value.version);
        let written = if is_complete {
            store.delete(layout::RESTORE_MODE, expect).await
        } else if is_news {
            store.put(layout::RESTORE_MODE, mode.encode(), expect).await.map(drop)
        } else {
            return Ok(());
        };
        match written {
            Err(MetadataError::Conflict { .. }) => {}
            Ok(()) if is_complete => {
                tracing::info!("every bookie has compared its ledgers; the restore mode has ended");
                return Ok(());
            }
            other => return other,
        }
    }
    Err(MetadataError::Conflict { key: layout::RESTORE_MODE.into() })
}

/// Ends the mode although bookies are pending. Only an operator may decide that. Idempotent.
pub async fn end(store: &SharedMetadata) -> Result<(), MetadataError> {
    match store.delete(layout::RESTORE_MODE, Expect::Any).await {
        Err(MetadataError::NotFound { .. }) => Ok(()),
        other => other,
    }
}

/// Returns a clause that names the pending bookies, for messages to operators.
pub fn describe_pending(pending: &BTreeSet<String>) -> String {
    if pending.is_empty() {
        return "every bookie has compared its ledgers".to_owned();
    }
    let mut names = Vec::from_iter(pending.iter().take(NAMED_BOOKIES_MAX).map(String::as_str)).join(", ");
    if pending.len() > NAMED_BOOKIES_MAX {
        names += &format!(" and {} more", pending.len() - NAMED_BOOKIES_MAX);
    }
    format!("these bookies have not compared their ledgers with the metadata yet: {names}")
}
