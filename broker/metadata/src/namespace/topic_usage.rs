//! Counts a tenant's topics, partitions and durable subscriptions against its metadata quota.
//!
//! Nothing is stored for this. When a tenant creates something, the broker has the metadata store count the tenant's records,
//! and then adds those that it admits. It counts again in proportion to what it has admitted, so idle topics cost nothing.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use lru::LruCache;
use magnetar_broker_topic::accounts::{Accounts, Limit};
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::SharedMetadata;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use super::capacity::Growth;
use super::error::StoreError;

/// The charge for the record of a topic, a partition or a cursor. It is about the size of one with its key and a ledger.
const RECORD_BYTES: u64 = 512;
/// The parent keys of the counted records. The tenant's name follows each.
const COUNTED: [&str; 3] = [layout::MANAGED_LEDGERS, layout::PARTITIONED_TOPICS, layout::SCALABLE_TOPICS];
/// The records are counted again after this many new ones plus a fraction of the quota, or of all records if those are more.
/// Each broker can exceed the quota by as much.
const RECOUNT_RECORDS_MIN: u64 = 16;
const RECOUNT_DIVISOR: u64 = 64;
/// A tenant at its quota may have deleted topics. It is counted again after this time, plus a time for each record.
const REFUSED_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REFUSED_INTERVAL_MICROS_PER_RECORD: u64 = 50;
/// Maximum number of tenants with an estimate. A forgotten tenant is counted again.
const ESTIMATES_MAX: usize = 10_000;

pub(super) struct TopicUsage {
    accounts: Accounts,
    clock: SharedClock,
    estimates: Mutex<LruCache<String, Arc<AsyncMutex<Estimate>>>>,
}

#[derive(Default)]
struct Estimate {
    records: u64,
    /// The number of records that this broker has admitted since it last counted.
    admitted: u64,
    /// A further limit on `admitted`. It is 0 before the first count, and low after a failed one.
    admitted_max: u64,
    /// The time from which a refusal needs a new count.
    refusal_expires_at: Duration,
}

impl TopicUsage {
    pub(super) fn new(accounts: Accounts, clock: SharedClock) -> Self {
        let capacity = NonZeroUsize::new(ESTIMATES_MAX).expect("the limit is not zero");
        TopicUsage { accounts, clock, estimates: Mutex::new(LruCache::sparse(capacity)) }
    }

    /// Checks that the tenant has room for `records` more records, and counts one. The others are partitions or segments,
    /// which are stored and counted at their first use.
    pub(super) async fn admit(
        &self,
        metadata: &SharedMetadata,
        tenant: &str,
        growth: Growth,
        records: u32,
    ) -> Result<(), StoreError> {
        let shared = self.estimate_of(tenant);
        let mut estimate = shared.lock().await;
        let more = u64::from(records);
        let is_refusal_outdated = self.clock.now() >= estimate.refusal_expires_at
            && self.check(tenant, growth, estimate.records + more).is_err();
        if self.is_count_due(tenant, &estimate) || is_refusal_outdated {
            let counted = count(metadata, tenant).await;
            // A failed count is not repeated at once, or each waiting caller would wait for a timeout of its own.
            let known = counted.as_ref().map_or(estimate.records, |known| *known);
            let interval =
                REFUSED_INTERVAL_MIN + Duration::from_micros(known * REFUSED_INTERVAL_MICROS_PER_RECORD);
            *estimate = Estimate {
                records: known,
                admitted: 0,
                admitted_max: if counted.is_ok() { u64::MAX } else { RECOUNT_RECORDS_MIN },
                refusal_expires_at: self.clock.now() + interval,
            };
            counted?;
        }
        self.check(tenant, growth, estimate.records + more)?;
        estimate.records += 1;
        estimate.admitted += 1;
        Ok(())
    }

    fn is_count_due(&self, tenant: &str, estimate: &Estimate) -> bool {
        let quota_records = self.accounts.of_tenant(tenant).count_max(Limit::MetadataBytes) / RECORD_BYTES;
        let step = RECOUNT_RECORDS_MIN + quota_records.max(estimate.records) / RECOUNT_DIVISOR;
        estimate.admitted >= step.min(estimate.admitted_max)
    }

    fn estimate_of(&self, tenant: &str) -> Arc<AsyncMutex<Estimate>> {
        Arc::clone(self.estimates.lock().get_or_insert(tenant.to_owned(), Arc::default))
    }

    fn check(&self, tenant: &str, growth: Growth, records: u64) -> Result<(), StoreError> {
        let bytes = match growth {
            Growth::New => records * RECORD_BYTES,
            // The topics that have been accepted may grow to twice the quota, so that they are usable.
            Growth::OfExistingTopic => records * RECORD_BYTES / 2,
        };
        Ok(self.accounts.of_tenant(tenant).check_count(Limit::MetadataBytes, bytes)?)
    }
}

async fn count(metadata: &SharedMetadata, tenant: &str) -> Result<u64, StoreError> {
    let prefixes = COUNTED.map(|parent| format!("{parent}/{tenant}/"));
    let mut counts = Vec::new();
    for prefix in &prefixes {
        counts.push(metadata.count(prefix));
    }
    Ok(try_join_all(counts).await?.into_iter().sum())
}
