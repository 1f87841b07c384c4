//! Measures the storage of tenants and namespaces across brokers, and divides what their quotas leave among the brokers.
//!
//! Each broker reports the sizes of its loaded topics to the leader, which reads those of all others from their records.
//! The topics enforce the allowances that the leader answers with. This module must never delete anything.

mod book;
mod disk_shares;
mod measuring;
mod reporting;
#[cfg(test)]
mod tests;

use magnetar_common::layout;
use magnetar_common::topic_name::{NamespaceName, decode, encode};
use parking_lot::Mutex;

use self::book::Book;
pub use self::book::{Grants, Report};
pub use self::disk_shares::{DivideDisks, FollowDiskShares};
pub use self::measuring::MeasureStorage;
pub use self::reporting::{REPORT, ReportStorage, answer};
use crate::service::BrokerService;

/// The field of a resource group's record that has the quota of a tenant, of each tenant in a cluster, or of a namespace.
pub const QUOTA_FIELD: &str = "maxStorageBytes";
const NAMESPACE_PREFIX: &str = "namespace:";

/// The leader's book. Other brokers have none.
#[derive(Default)]
pub(crate) struct Leader(Mutex<Option<Book>>);

impl Leader {
    /// Calls `work` with the book, which starts empty with each term of office. Returns `None` on another broker.
    fn with_book<T>(service: &BrokerService, work: impl FnOnce(&mut Book) -> T) -> Option<T> {
        let mut book = service.storage_leader.0.lock();
        if !service.is_leader() {
            *book = None;
            return None;
        }
        let new = || Book::new(service.random.next_u64(), service.clock.now(), service.cluster.is_some());
        Some(work(book.get_or_insert_with(new)))
    }
}

/// Returns the key of the resource group that holds a namespace's quota.
pub fn namespace_quota_key(namespace: &NamespaceName) -> String {
    layout::resource_group(&format!("{NAMESPACE_PREFIX}{}", encode(namespace.as_str())))
}

/// Returns the tenant or the namespace whose quota a resource group holds.
pub(crate) fn account_of(group: &str) -> Option<String> {
    match group.strip_prefix(NAMESPACE_PREFIX) {
        Some(encoded) => decode(encoded).filter(|name| name.parse::<NamespaceName>().is_ok()),
        None => group.strip_prefix("tenant:").map(str::to_owned),
    }
}
