//! Deletes topics, namespaces and tenants with everything that they own.
//!
//! Every protocol and the admin API call this module. A deletion has four steps, and each is idempotent:
//!
//! 1. Write a deletion mark (`namespace/marks.rs`). From then on nothing in the target can be created or
//!    loaded.
//! 2. Delete the target's contents. The owner of a topic deletes that topic's log and subscriptions. A namespace's topics
//!    are closed instead (`closing.rs`), and most are then deleted in batches without their owners (`batches.rs`).
//! 3. Delete the data that is stored elsewhere under the target's name. `belongings.rs` lists all of it.
//! 4. Remove the mark together with the target's own record.
//!
//! The broker that received the request runs all four steps. If it fails or crashes, or if the target is large, the leader
//! resumes at step 2 (`resume.rs`). Several brokers may work on the same deletion at once. `users.rs` deletes a user in the same way.

mod batches;
mod belongings;
mod closing;
mod inactive;
mod namespaces;
mod partition;
mod progress;
mod resume;
#[cfg(test)]
mod tests;
mod topics;
mod users;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use magnetar_broker_cluster::groups::GroupStores;
use magnetar_broker_cluster::node::Node;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;

pub use closing::CLOSE_NAMESPACE;
pub use inactive::delete_unused;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_metadata::namespace::{Mark, Mode, StoreError, Target};
use progress::Counts;
pub use progress::{DELETION_PROGRESS, DeletionProgress, DeletionStatus};
pub use resume::ResumeDeletions;
pub use users::ResumeUserDeletions;

/// The parts above this crate that have state in a namespace.
pub trait Dependents: Send + Sync {
    /// Deletes a scalable topic by force, or a segment that no record lists.
    fn delete_scalable<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), CallError>>;

    /// Forgets the transactional ids of a namespace that is marked as deleted.
    fn forget_transactions<'a>(
        &'a self,
        namespace: &'a NamespaceName,
    ) -> BoxFuture<'a, Result<(), StoreError>>;
}

/// The state in which a request leaves a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    Finished,
    /// The target is marked, and the leader deletes it.
    InBackground,
}

/// Runs the deletions of one broker.
pub struct Deletions {
    node: Arc<Node>,
    groups: GroupStores,
    dependents: Box<dyn Dependents>,
    /// The namespaces that were closed since the last round of maintenance.
    emptied: Mutex<HashSet<NamespaceName>>,
    /// The counts of the deletions that this broker runs as the leader, by their displayed targets.
    counts: Mutex<HashMap<String, Counts>>,
}

impl Deletions {
    pub fn new(node: &Arc<Node>, groups: GroupStores, dependents: impl Dependents + 'static) -> Self {
        Deletions {
            node: Arc::clone(node),
            groups,
            dependents: Box::new(dependents),
            emptied: Mutex::default(),
            counts: Mutex::default(),
        }
    }

    /// Deletes a tenant or a namespace. Without `force`, fails with `NotEmpty` unless the target is empty.
    #[magnetar_common::boxed]
    pub async fn delete(&self, target: &Target, force: bool) -> Result<(), CallError> {
        self.run_deletion(self.begin(target, force).await?).await
    }

    /// Works like [`Self::delete`], but returns as soon as a target with many topics is marked.
    #[magnetar_common::boxed]
    pub async fn delete_or_begin(&self, target: &Target, force: bool) -> Result<Deletion, CallError> {
        let mark = self.begin(target, force).await?;
        if mark.mode == Mode::Forced && self.is_large(target).await? {
            return Ok(Deletion::InBackground);
        }
        self.run_deletion(mark).await?;
        Ok(Deletion::Finished)
    }

    async fn begin(&self, target: &Target, force: bool) -> Result<Mark, StoreError> {
        let mode = if force { Mode::Forced } else { Mode::IfEmpty };
        if !force && self.node.store.mark_of(target).await?.is_none() {
            // Emptiness is checked before the mark is written, because the mark would reject the clients of a
            // namespace that is not going to be deleted.
            if let Target::Tenant(name) = target {
                self.check_not_emptying(name).await?;
            }
            self.node.store.check_empty(target).await?;
        }
        self.node.store.mark(target, mode, None).await
    }

    /// Fails with a retriable error if the tenant has namespaces, and all of them are being deleted.
    async fn check_not_emptying(&self, tenant: &str) -> Result<(), StoreError> {
        let mut outcome = Ok(());
        for namespace in self.node.store.namespaces(tenant).await? {
            let target = Target::Namespace(namespace);
            if self.node.store.mark_of(&target).await?.is_none() {
                return Ok(());
            }
            outcome = Err(target.being_deleted());
        }
        outcome
    }

    /// Completes a marked deletion: deletes the target's contents, its other data, and finally its record and
    /// the mark.
    async fn run_deletion(&self, mark: Mark) -> Result<(), CallError> {
        let mark = self.confirm(mark).await?;
        let emptied = match &mark.target {
            Target::Tenant(name) => Box::pin(self.delete_namespaces_of(name, &mark)).await,
            Target::Namespace(name) => self.delete_topics_of(name, &mark).await,
            Target::Topic(name) => self.delete_logs_of(name, &mark).await,
        };
        match emptied {
            Ok(()) => Ok(self.finish(&mark).await?),
            Err(_) if self.node.store.is_finished(&mark).await? => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Confirms an `IfEmpty` deletion if the target is empty, and withdraws it otherwise. The mark prevents
    /// new contents during the check.
    async fn confirm(&self, mark: Mark) -> Result<Mark, StoreError> {
        if mark.mode != Mode::IfEmpty {
            return Ok(mark);
        }
        match self.node.store.check_empty(&mark.target).await {
            Ok(()) => self.node.store.confirm(&mark).await,
            Err(error @ StoreError::NotEmpty(_)) => self.node.store.withdraw(&mark).await.and(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Deletes the data that is stored under the target's name, and then the target's record and the mark.
    async fn finish(&self, mark: &Mark) -> Result<(), StoreError> {
        let finished = async {
            if let Target::Namespace(home) = &mark.target {
                // This needs the users, which are among the belongings.
                self.end_roles(&self.node.access.roles_at_home(home).await?, &mark.fence()).await?;
            }
            self.remove_belongings(&mark.target, mark.mode, &mark.fence()).await?;
            self.remove_mark(mark).await
        };
        match finished.await {
            Err(_) if self.node.store.is_finished(mark).await? => Ok(()),
            outcome => outcome,
        }
    }
}
