//! Deletes topics, namespaces and tenants with everything that they own.
//!
//! Every protocol and the admin REST call this module. A deletion has four steps, and each can be repeated:
//!
//! 1. It writes a mark (`namespace/marks.rs`). From then on nothing in the target can be created or loaded.
//! 2. It deletes what the target contains. The owner of each topic deletes that topic's log and subscriptions.
//! 3. It deletes what is stored elsewhere under the target's name. `belongings.rs` is the one list of that.
//! 4. It removes the mark together with the target's own record.
//!
//! The broker that received the request does all four. If it fails or dies, the leader continues with step 2 (`resume.rs`).
//! Several brokers may work on the same deletion at once.

mod belongings;
mod inactive;
mod namespaces;
mod resume;
#[cfg(test)]
mod tests;
mod topics;

use std::sync::Arc;

pub use inactive::delete_unused;
pub use resume::resume_deletions;
pub use topics::MARKED;

use crate::namespace::{Mark, Mode, StoreError, Target};
use crate::service::BrokerService;
use crate::service::partitions::ChangeError;

impl BrokerService {
    /// Deletes a tenant or a namespace. Without `force` the result is `NotEmpty` unless it is empty.
    #[magnetar_common::boxed]
    pub async fn delete<'a>(self: &'a Arc<Self>, target: &'a Target, force: bool) -> Result<(), ChangeError> {
        let mode = if force { Mode::Forced } else { Mode::IfEmpty };
        if !force && self.store.mark_of(target).await?.is_none() {
            // The mark would refuse the clients of a namespace that is going to stay.
            self.store.check_empty(target).await?;
        }
        self.carry_out(self.store.mark(target, mode, None).await?).await
    }

    /// Does steps 2 to 4.
    async fn carry_out(self: &Arc<Self>, mark: Mark) -> Result<(), ChangeError> {
        let mark = self.confirm(mark).await?;
        let emptied = match &mark.target {
            Target::Tenant(name) => Box::pin(self.delete_namespaces_of(name, &mark)).await,
            Target::Namespace(name) => self.delete_topics_of(name, &mark).await,
            Target::Topic(name) => self.delete_logs_of(name).await,
        };
        match emptied {
            Ok(()) => Ok(self.finish(&mark).await?),
            Err(_) if self.store.is_finished(&mark).await? => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Decides a deletion that depends on the target being empty. The mark keeps that from changing meanwhile.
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

    /// Does steps 3 and 4.
    async fn finish(self: &Arc<Self>, mark: &Mark) -> Result<(), StoreError> {
        let finished = async {
            self.remove_belongings(&mark.target, mark.mode, &mark.fence()).await?;
            self.store.finish(mark).await
        };
        match finished.await {
            Err(_) if self.store.is_finished(mark).await? => Ok(()),
            outcome => outcome,
        }
    }
}
