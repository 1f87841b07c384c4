//! Reads the sizes of the topics under a quota from their records, on the leader.
//!
//! The first reading covers the topics that no broker has loaded. Later ones correct what a lost report has left.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::storage_quota::StorageLimits;
use magnetar_common::topic_name::NamespaceName;

use super::Storage;
use super::book::{Book, StoredSize};
use crate::unloaded::stored_bytes;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between two readings of an account, and the same while the account is at its quota.
const READ_INTERVAL: Duration = Duration::from_secs(5 * 60);
const READ_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(10);
/// The pause after a reading as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;

pub struct MeasureStorage {
    storage: Arc<Storage>,
    /// The tenants, with the count of policy changes at which they were listed.
    tenants: Option<(u64, Vec<String>)>,
    /// The earliest time for the next reading that only corrects the book.
    correct_from: Duration,
}

impl Job for MeasureStorage {
    const KIND: JobKind =
        JobKind::new("storage-measurement", "measure the storage under a quota", Duration::from_secs(5))
            .at_most(Duration::from_secs(30));
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        ROUND_INTERVAL
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        let storage = &Arc::clone(&self.storage);
        let mut changes = storage.quotas.limits();
        if changes.borrow().is_empty() {
            *storage.book.lock() = None;
            storage.node.failing_jobs.forget_kind(Self::KIND);
        }
        let Ok(limits) = changes.wait_for(|limits| !limits.is_empty()).await.map(|limits| limits.clone())
        else {
            return Ok(());
        };
        if storage.with_book(|_| ()).is_none() {
            return Ok(());
        }
        let accounts = self.accounts(storage, &limits).await?;
        storage.with_book(|book| book.keep_only(&accounts, &limits));
        let failing = &storage.node.failing_jobs;
        let clock = &storage.node.clock;
        let mut corrections = Vec::new();
        for account in &accounts {
            match storage.with_book(|book| need_of(book, account, &limits, clock.now())).flatten() {
                None => {}
                Some(Need::Correction { read_at }) if failing.of(account).is_empty() => {
                    corrections.push((read_at, account));
                }
                Some(_) => attempt(storage, account).await,
            }
        }
        // The accounts take turns, so that the corrections use a bounded part of the time however many accounts there are.
        let began = clock.now();
        if began >= self.correct_from
            && let Some((_, account)) = corrections.into_iter().min()
        {
            attempt(storage, account).await;
            let now = clock.now();
            self.correct_from = now + now.saturating_sub(began) * PAUSE_FACTOR;
        }
        Ok(())
    }
}

impl MeasureStorage {
    pub fn new(storage: &Arc<Storage>) -> Self {
        MeasureStorage { storage: Arc::clone(storage), tenants: None, correct_from: Duration::ZERO }
    }

    async fn accounts(
        &mut self,
        storage: &Storage,
        limits: &StorageLimits,
    ) -> Result<Vec<String>, StoreError> {
        let mut accounts = Vec::from_iter(limits.named_accounts().cloned());
        if limits.per_tenant.is_some() {
            let changes = storage.node.policies.changes().count();
            if self.tenants.as_ref().is_none_or(|(listed_at, _)| *listed_at != changes) {
                self.tenants = Some((changes, storage.node.store.tenants().await?));
            }
            accounts.extend(self.tenants.iter().flat_map(|(_, tenants)| tenants.clone()));
        }
        accounts.retain(|account| limits.of(account).is_some());
        accounts.sort_unstable();
        accounts.dedup();
        Ok(accounts)
    }
}

/// The reason why an account's topics are due to be read.
enum Need {
    /// Producers may be waiting, because the usage is unknown or has reached the quota.
    Urgent,
    /// The last reading, which ended at this time, is old.
    Correction { read_at: Duration },
}

fn need_of(book: &Book, account: &str, limits: &StorageLimits, now: Duration) -> Option<Need> {
    let Some((read_at, duration)) = book.last_measured(account) else { return Some(Need::Urgent) };
    let has_rested = |interval: Duration| now >= read_at + interval.max(duration * PAUSE_FACTOR);
    if limits.of(account).is_some_and(|quota| book.used_bytes(account) >= quota) {
        has_rested(READ_INTERVAL_WHEN_FULL).then_some(Need::Urgent)
    } else {
        has_rested(READ_INTERVAL).then_some(Need::Correction { read_at })
    }
}

async fn attempt(storage: &Storage, account: &str) {
    let Some(term) = storage.with_book(|book| book.term()) else { return };
    let measuring = Box::pin(measure(storage, account, term));
    storage.node.failing_jobs.attempt(MeasureStorage::KIND, account, measuring).await;
}

async fn measure(storage: &Storage, account: &str, term: u64) -> Result<(), StoreError> {
    let began = storage.node.clock.now();
    let namespaces = match account.parse::<NamespaceName>() {
        Ok(namespace) => vec![namespace],
        Err(_) => match storage.node.store.namespaces(account).await {
            Err(StoreError::NotFound(_)) => Vec::new(),
            namespaces => namespaces?,
        },
    };
    let mut read = Vec::new();
    for namespace in &namespaces {
        let mut sizes = Vec::new();
        let sums = stored_bytes(&storage.node, namespace, |topic, bytes, is_exact| {
            sizes.push(StoredSize { topic, bytes, is_exact })
        })
        .await?;
        read.push((namespace, sizes, sums.retained_bytes));
    }
    storage.with_book(|book| {
        if book.term() == term {
            for (namespace, sizes, retained_bytes) in read {
                book.set_stored(namespace, sizes, began);
                book.set_retained(namespace, retained_bytes);
            }
            book.set_measured(account, &namespaces, began, storage.node.clock.now());
        }
    });
    Ok(())
}
