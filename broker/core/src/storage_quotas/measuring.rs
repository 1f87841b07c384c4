//! Reads the sizes of the topics under a quota from their records, on the leader.
//!
//! The first reading covers the topics that no broker has loaded. Later ones correct what a lost report has left.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::storage_quota::StorageLimits;
use magnetar_common::topic_name::NamespaceName;

use super::Leader;
use super::book::{Book, StoredSize};
use crate::jobs::Job;
use crate::service::BrokerService;
use crate::unloaded::stored_bytes;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between two readings of an account, and the same while the account is at its quota.
const READ_INTERVAL: Duration = Duration::from_secs(5 * 60);
const READ_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(10);
/// The pause after a reading as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_secs(5);

static FAILURES: FailureLog = FailureLog::new("measure the storage under a quota");

#[derive(Default)]
pub struct MeasureStorage {
    /// The tenants, with the count of policy changes at which they were listed.
    tenants: Option<(u64, Vec<String>)>,
    has_failed: bool,
}

impl Job for MeasureStorage {
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &BrokerService) -> Duration {
        if self.has_failed { RETRY_DELAY } else { ROUND_INTERVAL }
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        let mut changes = service.storage_quotas.limits();
        if changes.borrow().is_empty() {
            *service.storage_leader.0.lock() = None;
        }
        let Ok(limits) = changes.wait_for(|limits| !limits.is_empty()).await.map(|limits| limits.clone())
        else {
            return;
        };
        self.has_failed = false;
        if Leader::with_book(service, |_| ()).is_none() {
            return;
        }
        let accounts = match self.accounts(service, &limits).await {
            Ok(accounts) => accounts,
            Err(error) => return self.fail(service, "all tenants", &error),
        };
        Leader::with_book(service, |book| book.keep_only(&accounts, &limits));
        for account in &accounts {
            let is_due =
                |book: &mut Book| is_due(book, account, &limits, service.clock.now()).then(|| book.term());
            if let Some(Some(term)) = Leader::with_book(service, is_due)
                && let Err(error) = Box::pin(measure(service, account, term)).await
            {
                self.fail(service, account, &error);
            }
        }
    }
}

impl MeasureStorage {
    fn fail(&mut self, service: &BrokerService, account: &str, error: &StoreError) {
        FAILURES.failed(service.clock.now(), account, error);
        self.has_failed = true;
    }

    async fn accounts(
        &mut self,
        service: &BrokerService,
        limits: &StorageLimits,
    ) -> Result<Vec<String>, StoreError> {
        let mut accounts = Vec::from_iter(limits.named_accounts().cloned());
        if limits.per_tenant.is_some() {
            let changes = service.policies.changes().count();
            if self.tenants.as_ref().is_none_or(|(listed_at, _)| *listed_at != changes) {
                self.tenants = Some((changes, service.store.tenants().await?));
            }
            accounts.extend(self.tenants.iter().flat_map(|(_, tenants)| tenants.clone()));
        }
        accounts.retain(|account| limits.of(account).is_some());
        accounts.sort_unstable();
        accounts.dedup();
        Ok(accounts)
    }
}

fn is_due(book: &Book, account: &str, limits: &StorageLimits, now: Duration) -> bool {
    let Some((at, duration)) = book.last_measured(account) else { return true };
    let is_full = limits.of(account).is_some_and(|quota| book.used_bytes(account) >= quota);
    let interval = if is_full { READ_INTERVAL_WHEN_FULL } else { READ_INTERVAL };
    now >= at + interval.max(duration * PAUSE_FACTOR)
}

async fn measure(service: &BrokerService, account: &str, term: u64) -> Result<(), StoreError> {
    let began = service.clock.now();
    let namespaces = match account.parse::<NamespaceName>() {
        Ok(namespace) => vec![namespace],
        Err(_) => match service.store.namespaces(account).await {
            Err(StoreError::NotFound(_)) => Vec::new(),
            namespaces => namespaces?,
        },
    };
    let mut read = Vec::new();
    for namespace in &namespaces {
        let mut sizes = Vec::new();
        stored_bytes(service, namespace, |topic, bytes, is_exact| {
            sizes.push(StoredSize { topic, bytes, is_exact })
        })
        .await?;
        read.push((namespace, sizes));
    }
    Leader::with_book(service, |book| {
        if book.term() == term {
            for (namespace, sizes) in read {
                book.set_stored(namespace, sizes, began);
            }
            book.set_measured(account, &namespaces, began, service.clock.now());
        }
    });
    Ok(())
}
