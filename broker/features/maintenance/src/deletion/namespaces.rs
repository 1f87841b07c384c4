//! Deletes the contents of a namespace or tenant that is marked for deletion.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_metadata::namespace::{Mark, Mode, StoreError, Target};
use magnetar_common::topic_name::{Form, NamespaceName};

use super::Deletions;

impl Deletions {
    pub(super) async fn delete_namespaces_of(&self, tenant: &str, mark: &Mark) -> Result<(), CallError> {
        // All namespaces are marked first, so that none accepts new use while the others are deleted.
        let mut marks = Vec::new();
        for namespace in self.node.store.namespaces(tenant).await? {
            match self.node.store.mark(&Target::Namespace(namespace), Mode::Forced, Some(mark.fence())).await
            {
                Ok(marked) => marks.push(marked),
                Err(StoreError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for marked in marks {
            self.run_deletion(marked).await?;
        }
        Ok(())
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
        let stored = self.node.store.stored_topics(namespace).await?;
        let (segments, mut topics): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|name| name.form() == Form::Segment);
        // These segments were created by a controller that had already been replaced, so no record listed them.
        for segment in segments {
            self.check_unfinished(mark).await?;
            self.dependents.delete_scalable(&segment).await?;
        }
        topics.extend(self.node.non_persistent_topics(namespace).await?);
        self.delete_marked_logs(topics).await
    }

    /// Fails with `NotFound` if the deletion has already finished. A scalable topic's controller does not
    /// check the namespace's mark, so this is called before each request to a controller.
    async fn check_unfinished(&self, mark: &Mark) -> Result<(), StoreError> {
        if self.node.store.is_finished(mark).await? {
            return Err(StoreError::NotFound(mark.target.to_string()));
        }
        Ok(())
    }
}
