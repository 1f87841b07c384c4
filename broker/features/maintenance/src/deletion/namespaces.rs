//! Deletes the contents of a namespace or tenant that is marked for deletion.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_log::managed_ledger::PAGES;
use magnetar_broker_metadata::namespace::{Mark, Mode, StoreError, Target};
use magnetar_common::topic_name::NamespaceName;

use super::Deletions;

impl Deletions {
    /// Goes on after a namespace that cannot be deleted, and then fails.
    pub(super) async fn delete_namespaces_of(&self, tenant: &str, mark: &Mark) -> Result<(), CallError> {
        // All namespaces are marked first, so that none accepts new use while the others are deleted.
        let mut marks = Vec::new();
        let mut outcome: Result<(), CallError> = Ok(());
        for namespace in self.node.store.namespaces(tenant).await? {
            match self.node.store.mark(&Target::Namespace(namespace), Mode::Forced, Some(mark.fence())).await
            {
                Ok(marked) => marks.push(marked),
                Err(StoreError::NotFound(_)) => {}
                Err(error) => outcome = Err(error.into()),
            }
        }
        for marked in marks {
            outcome = outcome.and(self.run_deletion(marked).await);
        }
        outcome
    }

    /// Deletes all logs of the namespace and closes its non-persistent topics.
    pub(super) async fn delete_topics_of(
        &self,
        namespace: &NamespaceName,
        mark: &Mark,
    ) -> Result<(), CallError> {
        for topic in self.node.store.scalable_topics(namespace).await? {
            self.check_unfinished(mark).await?;
            match self.dependents.delete_scalable(&topic).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        // These segments were created by a controller that had already been replaced, so no record listed them.
        for segment in self.node.store.stored_of_scheme(namespace, "segment").await? {
            self.check_unfinished(mark).await?;
            self.dependents.delete_scalable(&segment).await?;
        }
        let outcome = self.delete_marked_logs(self.node.non_persistent_topics(namespace).await?).await;
        self.close_everywhere(namespace).await?;
        self.delete_stored_topics(namespace, mark).await.and(outcome)?;
        // A crash can leave a page of ledgers that no record lists.
        self.node.store.remove_below(&format!("{PAGES}/{namespace}"), &mark.fence()).await?;
        // The brokers may have inspected some of the topics again since they were closed.
        self.close_everywhere(namespace).await
    }

    /// Fails with `NotFound` if the deletion has already finished. A scalable topic's controller does not
    /// check the namespace's mark, so this is called before each request to a controller.
    pub(super) async fn check_unfinished(&self, mark: &Mark) -> Result<(), StoreError> {
        if self.node.store.is_finished(mark).await? {
            return Err(StoreError::NotFound(mark.target.to_string()));
        }
        Ok(())
    }
}
