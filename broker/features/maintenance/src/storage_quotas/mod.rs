//! Measures the storage of tenants and namespaces across brokers, and divides what their quotas leave among the brokers.
//!
//! Each broker reports the sizes of its loaded topics to the leader, which reads those of all others from their records.
//! The topics enforce the allowances that the leader answers with. This module must never delete anything.

mod book;
mod disk_shares;
mod measuring;
mod reporting;
pub mod tenant_limits;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::storage_quota::StorageQuotas;
use magnetar_common::layout;
use magnetar_common::topic_name::{NamespaceName, decode, encode};
use parking_lot::Mutex;

use self::book::Book;
pub use self::book::{Grants, Report};
pub use self::disk_shares::{DivideDisks, FollowDiskShares};
pub use self::measuring::MeasureStorage;
pub use self::reporting::{REPORT, ReportStorage, answer};

/// The field of a resource group's record that has the quota of a tenant, of each tenant in a cluster, or of a namespace.
pub const QUOTA_FIELD: &str = "maxStorageBytes";
const NAMESPACE_PREFIX: &str = "namespace:";

/// The storage quotas of one broker.
pub struct Storage {
    node: Arc<Node>,
    /// The limits, and the allowances that this broker's topics enforce.
    pub quotas: Arc<StorageQuotas>,
    /// The leader's book. Other brokers have none.
    book: Mutex<Option<Book>>,
}

impl Storage {
    pub fn new(node: &Arc<Node>, quotas: Arc<StorageQuotas>) -> Self {
        Storage { node: Arc::clone(node), quotas, book: Mutex::default() }
    }

    /// Calls `work` with the book, which starts empty with each term of office. Returns `None` on another broker.
    fn with_book<T>(&self, work: impl FnOnce(&mut Book) -> T) -> Option<T> {
        let mut book = self.book.lock();
        if !self.node.is_leader() {
            *book = None;
            return None;
        }
        let new =
            || Book::new(self.node.random.next_u64(), self.node.clock.now(), self.node.cluster.is_some());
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
