//! Holds a broker's object stores, with the cache and the limits that all topics share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::memory::fitting;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::LedgerId;
use parking_lot::Mutex;

use super::cache::Cache;
use super::format::Run;
use super::object::ObjectRef;
use super::read::OpenObject;
use super::store::{ObjectError, Store};

/// Maximum memory for the parts of all uploads and verifications.
const TRANSFER_BYTES_MAX: usize = 48 << 20;

/// The work that an upload does without a pause, as time at the configured rate. A publish may have to wait for it.
const UPLOAD_BURST: Duration = Duration::from_millis(2);

/// Maximum number of unreadable ledgers that are reported.
const UNREADABLE_MAX: usize = 20;

/// Time for which an unreadable ledger is reported after its last failed read.
const UNREADABLE_REPORT_TIME: Duration = Duration::from_secs(5 * 60);

#[derive(Clone, Copy, Debug)]
pub struct TierSettings {
    /// Size of the cache of fetched blocks.
    pub cache_bytes: usize,
    /// Maximum rate of uploads and of their verification, for all topics together. 0 means unlimited.
    pub upload_bytes_per_second: u64,
    /// Time for which objects are kept after their ledger was deleted. It covers late uploads, and a metadata store that
    /// is restored from a backup.
    pub deletion_grace: Duration,
}

impl Default for TierSettings {
    fn default() -> Self {
        TierSettings {
            cache_bytes: fitting(128 << 20),
            upload_bytes_per_second: 64 << 20,
            deletion_grace: Duration::from_secs(24 * 60 * 60),
        }
    }
}

/// The object storage tier of one broker.
pub struct Tier {
    stores: Vec<Arc<Store>>,
    pub(super) clock: SharedClock,
    pub(super) deletion_grace: Duration,
    pub(super) runs: Cache<Run>,
    pub(super) indexes: Cache<OpenObject>,
    /// The memory of the reads in progress, which may have been evicted from the cache.
    pub(super) fetches: ByteBudget,
    pub(super) transfers: ByteBudget,
    upload_rate: Mutex<RateLimiter>,
    /// The time of the last failed read of each ledger whose objects are missing or damaged.
    unreadable: Mutex<BTreeMap<(String, LedgerId), Duration>>,
}

impl Tier {
    pub fn new(stores: Vec<Store>, settings: TierSettings, clock: SharedClock) -> Arc<Tier> {
        let second = Duration::from_secs(1);
        Arc::new(Tier {
            stores: stores.into_iter().map(Arc::new).collect(),
            clock,
            deletion_grace: settings.deletion_grace,
            runs: Cache::new(settings.cache_bytes),
            indexes: Cache::new(settings.cache_bytes / 16),
            fetches: ByteBudget::new(settings.cache_bytes / 2),
            transfers: ByteBudget::new(fitting(TRANSFER_BYTES_MAX)),
            upload_rate: Mutex::new(RateLimiter::new(settings.upload_bytes_per_second, second, UPLOAD_BURST)),
            unreadable: Mutex::default(),
        })
    }

    pub fn stores(&self) -> &[Arc<Store>] {
        &self.stores
    }

    /// Returns the store that a policy selects by its name or its bucket, or the first one without a choice.
    pub fn for_offloading(&self, choice: Option<&str>) -> Result<&Arc<Store>, ObjectError> {
        let mut offered = self.stores.iter().filter(|store| store.info.accepts_offloading);
        let names = Vec::from_iter(offered.clone().map(|store| store.info.name.as_str())).join(", ");
        let is_chosen = |store: &&Arc<Store>| {
            choice.is_none_or(|choice| choice == store.info.name || choice == store.info.bucket)
        };
        offered.find(is_chosen).ok_or_else(|| match choice {
            Some(choice) if !names.is_empty() => ObjectError::Unavailable(format!(
                "{choice:?} is not an object store of the brokers; choose one of: {names}"
            )),
            _ if !self.stores.is_empty() => ObjectError::Unavailable(
                "every --object-store of the brokers has offload=false, and holds only backups".into(),
            ),
            _ => ObjectError::NoStore,
        })
    }

    pub(crate) fn store_of(&self, object: &ObjectRef) -> Result<&Arc<Store>, ObjectError> {
        let bucket = object.bucket.as_deref();
        let found = self.stores.iter().find(|store| bucket.is_none_or(|bucket| bucket == store.info.bucket));
        found.ok_or_else(|| {
            let bucket = bucket.unwrap_or_default();
            ObjectError::Unavailable(format!(
                "this broker has no object store {bucket:?}; add it with --object-store"
            ))
        })
    }

    /// Waits until the upload rate allows `bytes` more.
    pub(crate) async fn throttle(&self, bytes: usize) {
        let pause = self.upload_rate.lock().spend(bytes as u64, self.clock.now());
        if pause.is_zero() { tokio::task::yield_now().await } else { self.clock.sleep(pause).await }
    }

    /// Records whether a managed ledger's only copy of a ledger is missing or damaged.
    pub(crate) fn note_unreadable(&self, managed_ledger: &str, ledger: LedgerId, is_unreadable: bool) {
        let mut unreadable = self.unreadable.lock();
        unreadable.retain(|(name, id), _| (name.as_str(), *id) != (managed_ledger, ledger));
        if is_unreadable && unreadable.len() < UNREADABLE_MAX {
            unreadable.insert((managed_ledger.to_owned(), ledger), self.clock.now());
        }
    }

    /// Returns the ledgers that readers have recently found missing or damaged, each with its managed ledger's name.
    pub fn unreadable(&self) -> Vec<(String, LedgerId)> {
        let mut unreadable = self.unreadable.lock();
        let now = self.clock.now();
        unreadable.retain(|_, failed_at| now < *failed_at + UNREADABLE_REPORT_TIME);
        unreadable.keys().cloned().collect()
    }
}
