//! Closes the topics of a marked namespace on every broker, so that they can be deleted from their records.

use std::collections::HashSet;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_metadata::namespace::{Mode, StoreError, Target};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::Deletions;

/// The route at which a broker runs [`Deletions::close_here`].
pub const CLOSE_NAMESPACE: Endpoint<String, ()> = Endpoint::new(Route::CloseNamespace);

/// Maximum number of topics that are closed concurrently. Their writes share transactions of the metadata store.
const CONCURRENCY: usize = 128;

/// Timeout for another broker to close its topics. One that needs longer goes on, and the deletion is retried.
const TIMEOUT: Duration = Duration::from_secs(20);

impl Deletions {
    pub(super) async fn close_everywhere(&self, namespace: &NamespaceName) -> Result<(), CallError> {
        self.close_here(namespace).await?;
        let call = CLOSE_NAMESPACE.call(&namespace.to_string()).within(TIMEOUT);
        let answers: Vec<_> =
            self.node.calls.call_each(self.node.calls.other_brokers(), &call).collect().await;
        for (_, answer) in answers {
            match answer.required() {
                Ok(()) => {}
                // A topic that such a broker can still write to has an open ledger, so its owner deletes it.
                Err(error) if error.has_broker_ended() || error.may_lack_route() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Closes the namespace's persistent topics on this broker, and forgets its unloaded ones. Does nothing unless the
    /// namespace is being deleted.
    #[magnetar_common::boxed]
    pub async fn close_here(&self, namespace: &NamespaceName) -> Result<(), StoreError> {
        // The topics are listed before the mark is read, so they cannot be those of a later namespace.
        let mut topics = self.node.topics.loaded_or_loading_of(namespace);
        topics.retain(|topic| topic.domain() == Domain::Persistent);
        topics.sort();
        let mark = self.node.store.mark_of(&Target::Namespace(namespace.clone())).await?;
        if mark.is_none_or(|mark| mark.mode == Mode::IfEmpty) {
            return Ok(());
        }
        let close = |topic: TopicName| async move {
            // A topic that was not closed cleanly keeps an open ledger, so its owner deletes it.
            _ = self.node.topics.unload(&topic).await;
            self.node.topics.ignore_departure(&topic);
            // A report from the broker that deletes the topic could overtake this broker's last one.
            self.node.topics.note_deleted(&topic);
        };
        stream::iter(topics).for_each_concurrent(CONCURRENCY, close).await;
        self.emptied.lock().insert(namespace.clone());
        Ok(())
    }

    /// Returns the namespaces that were closed since the last call. Their topics need no more maintenance.
    pub(crate) fn take_emptied(&self) -> HashSet<NamespaceName> {
        std::mem::take(&mut *self.emptied.lock())
    }
}
