//! Deletes the log and the subscriptions of one topic at its owner, while new loads of that topic wait.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::{CloseReason, Handle, TopicError};
use magnetar_common::metadata::Op;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;

use super::Purpose;
use super::registry::TopicRegistry;
use super::slots::Slot;

/// A guard for the exclusive right to delete a topic in this process. No load of the topic starts until it is
/// dropped.
pub struct DeletionGuard<'a> {
    registry: &'a TopicRegistry,
    topic: &'a TopicName,
    ended: Signal,
    found: TopicToDelete,
}

enum TopicToDelete {
    Nothing,
    /// The topic is in the registry, and clients may be using it.
    Served(Handle),
    /// The topic was loaded for the deletion alone. No client gets this handle, so a half-deleted topic accepts no message.
    Private(Handle),
    /// The topic is stored, but its load failed with this error. Only a forced deletion goes on.
    Unloadable(TopicError),
}

impl TopicRegistry {
    /// Deletes the topic's log and subscriptions, and then runs `left` before the topic can be loaded again.
    /// Without `force`, fails with `InUse` while clients are connected.
    pub async fn delete<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        force: bool,
        left: impl Future<Output = T>,
    ) -> Result<T, LoadError> {
        let mut deleting = self.begin_deletion(topic).await?;
        deleting.delete(CloseReason::Delete { force }, None).await?;
        Ok(left.await)
    }

    /// Drops the size and the failing jobs of a topic that is deleted without being loaded.
    pub fn note_deleted(&self, topic: &TopicName) {
        if let Some(env) = self.loader.environment() {
            env.storage_quotas.note_deleted(topic);
            env.managed_ledgers.failing_jobs.forget_subject(topic.as_str());
        }
    }

    /// Starts a deletion: waits for other deletions of the topic, blocks new loads, and loads the topic if it
    /// is stored. The checks for ordinary use do not apply, because a partition must be deleted even if no
    /// record counts it.
    pub async fn begin_deletion<'a>(&'a self, topic: &'a TopicName) -> Result<DeletionGuard<'a>, LoadError> {
        let (mut deleting, slot) = self.hold_back_loads(topic).await;
        let served = match slot {
            Some(Slot::Loaded(handle)) => Some(handle),
            Some(Slot::Loading(loading)) => loading.await.ok(),
            None => None,
        };
        if let Some(handle) = served {
            if !handle.is_closed() {
                deleting.found = TopicToDelete::Served(handle);
                return Ok(deleting);
            }
            handle.closed().await;
        }
        if !self.store.topic_exists(topic).await? {
            return Ok(deleting);
        }
        self.check_owned(topic).await?;
        let _permit = self.loads.acquire().await;
        let load = |conditions| self.loader.load_if(topic.clone(), Purpose::Read, conditions);
        match self.while_owner(topic, Conditions::EXISTING, load).await {
            Ok(handle) => deleting.found = TopicToDelete::Private(handle),
            Err(TopicError::NotFound) => {}
            Err(error) => deleting.found = TopicToDelete::Unloadable(error),
        }
        Ok(deleting)
    }

    /// Waits for other deletions of the topic and then blocks new loads. Also returns the topic's slot at
    /// that moment.
    async fn hold_back_loads<'a>(&'a self, topic: &'a TopicName) -> (DeletionGuard<'a>, Option<Slot>) {
        loop {
            let other = {
                let mut slots = self.slots();
                match slots.deleted.get(topic) {
                    Some(other) => other.clone(),
                    None => {
                        let ended = Signal::new();
                        slots.deleted.insert(topic.clone(), ended.clone());
                        let deleting =
                            DeletionGuard { registry: self, topic, ended, found: TopicToDelete::Nothing };
                        return (deleting, slots.topics.get(topic).cloned());
                    }
                }
            };
            other.triggered().await;
        }
    }
}

impl DeletionGuard<'_> {
    /// Deletes the log and the subscriptions if the topic's state allows it for `reason`. `mark` is written
    /// first. Fails with `NotFound` if the topic does not exist.
    pub async fn delete(&mut self, reason: CloseReason, mark: Option<Op>) -> Result<(), LoadError> {
        let handle = match &self.found {
            TopicToDelete::Served(handle) | TopicToDelete::Private(handle) => handle,
            TopicToDelete::Nothing => return Err(LoadError::NotFound(self.topic.clone())),
            TopicToDelete::Unloadable(error) if matches!(reason, CloseReason::Delete { force: true }) => {
                return self.delete_unloaded(error, mark).await;
            }
            TopicToDelete::Unloadable(error) => return Err(error.clone().into()),
        };
        // Ownership is checked again, because a broker that was paused past its lease would delete the next
        // owner's data.
        self.registry.check_owned(self.topic).await?;
        if let Err(error) = handle.close_marking(reason, mark).await {
            self.cancel().await;
            return Err(error.into());
        }
        self.registry.forget(handle, self.topic);
        self.registry.slots().departed.insert(self.topic.clone());
        Ok(())
    }

    async fn delete_unloaded(&self, load_error: &TopicError, mark: Option<Op>) -> Result<(), LoadError> {
        let registry = self.registry;
        let topic = self.topic;
        let delete =
            |conditions| match registry.loader.delete_unloaded(topic.clone(), conditions, mark.clone()) {
                Some(deletion) => deletion,
                None => Box::pin(std::future::ready(Err(load_error.clone()))),
            };
        match registry.while_owner(topic, Conditions::EXISTING, delete).await {
            Err(TopicError::NotFound) => return Err(LoadError::NotFound(topic.clone())),
            deleted => deleted?,
        }
        tracing::warn!(%topic, error = %load_error, "deleted a topic that could not be loaded, because the deletion was forced");
        registry.slots().departed.insert(topic.clone());
        Ok(())
    }

    /// Deletes the topic if it is inactive, and returns whether it did. `before` is how long the topic had
    /// been unused when it was loaded.
    pub async fn delete_if_inactive(
        &mut self,
        before: Duration,
        mark: Option<Op>,
    ) -> Result<bool, LoadError> {
        match self.delete(CloseReason::Inactive { before }, mark).await {
            Ok(()) => Ok(true),
            Err(LoadError::Topic(TopicError::InUse(_)) | LoadError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Abandons the deletion, and closes the topic if it was loaded only for the deletion.
    pub async fn cancel(&mut self) {
        if let TopicToDelete::Private(handle) = std::mem::replace(&mut self.found, TopicToDelete::Nothing) {
            // After a failed close, the next load recovers the topic.
            let _ = handle.close(CloseReason::Unload).await;
        }
    }
}

impl Drop for DeletionGuard<'_> {
    fn drop(&mut self) {
        self.registry.slots().deleted.remove(self.topic);
        self.ended.trigger();
    }
}
