//! Deletes topics, namespaces and tenants with everything that they own.
//!
//! Every protocol and the admin API call this module. A deletion has four steps, and each is idempotent:
//!
//! 1. Write a deletion mark (`namespace/marks.rs`). From then on nothing in the target can be created or
//!    loaded.
//! 2. Delete the target's contents. The owner of each topic deletes that topic's log and subscriptions.
//! 3. Delete the data that is stored elsewhere under the target's name. `belongings.rs` lists all of it.
//! 4. Remove the mark together with the target's own record.
//!
//! The broker that received the request runs all four steps. If it fails or crashes, the leader resumes at
//! step 2 (`resume.rs`). Several brokers may work on the same deletion at once. `users.rs` deletes a user in the same way.

mod belongings;
mod inactive;
mod namespaces;
mod partition;
mod resume;
#[cfg(test)]
mod tests;
mod topics;
mod users;

use std::sync::Arc;

pub use inactive::delete_unused;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_metadata::namespace::{Mark, Mode, StoreError, Target};
pub use resume::ResumeDeletions;
pub use users::ResumeUserDeletions;

use crate::service::BrokerService;

impl BrokerService {
    /// Deletes a tenant or a namespace. Without `force`, fails with `NotEmpty` unless the target is empty.
    #[magnetar_common::boxed]
    pub async fn delete(self: &Arc<Self>, target: &Target, force: bool) -> Result<(), CallError> {
        let mode = if force { Mode::Forced } else { Mode::IfEmpty };
        if !force && self.store.mark_of(target).await?.is_none() {
            // Emptiness is checked before the mark is written, because the mark would reject the clients of a
            // namespace that is not going to be deleted.
            self.store.check_empty(target).await?;
        }
        self.run_deletion(self.store.mark(target, mode, None).await?).await
    }

    /// Completes a marked deletion: deletes the target's contents, its other data, and finally its record and
    /// the mark.
    async fn run_deletion(self: &Arc<Self>, mark: Mark) -> Result<(), CallError> {
        let mark = self.confirm(mark).await?;
        let emptied = match &mark.target {
            Target::Tenant(name) => Box::pin(self.delete_namespaces_of(name, &mark)).await,
            Target::Namespace(name) => self.delete_topics_of(name, &mark).await,
            Target::Topic(name) => self.delete_logs_of(name, &mark).await,
        };
        match emptied {
            Ok(()) => Ok(self.finish(&mark).await?),
            Err(_) if self.store.is_finished(&mark).await? => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Confirms an `IfEmpty` deletion if the target is empty, and withdraws it otherwise. The mark prevents
    /// new contents during the check.
    async fn confirm(&self, mark: Mark) -> Result<Mark, StoreError> {
        if mark.mode != Mode::IfEmpty {
            return Ok(mark);
        }
        match self.store.check_empty(&mark.target).await {
            Ok(()) => self.store.confirm(&mark).await,
            Err(error @ StoreError::NotEmpty(_)) => self.store.withdraw(&mark).await.and(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Deletes the data that is stored under the target's name, and then the target's record and the mark.
    async fn finish(self: &Arc<Self>, mark: &Mark) -> Result<(), StoreError> {
        let finished = async {
            if let Target::Namespace(home) = &mark.target {
                // This needs the users, which are among the belongings.
                self.end_roles(&self.access.roles_at_home(home).await?, &mark.fence()).await?;
            }
            self.remove_belongings(&mark.target, mark.mode, &mark.fence()).await?;
            self.remove_mark(mark).await
        };
        match finished.await {
            Err(_) if self.store.is_finished(mark).await? => Ok(()),
            outcome => outcome,
        }
    }
}
