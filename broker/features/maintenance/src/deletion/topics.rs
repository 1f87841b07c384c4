//! Deletes non-partitioned and partitioned topics, on whichever broker serves them.

use futures::TryFutureExt;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::{CallError, routes};
use magnetar_broker_cluster::node::partitions::{self, TOPICS_AT_A_TIME};
use magnetar_broker_metadata::namespace::{LoadError, Mark, Mode, StoreError, Target};
use magnetar_broker_topic::{CloseReason, TopicError};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::{Domain, TopicName};

use super::Deletions;

impl Deletions {
    /// Deletes a non-partitioned topic or a single partition that this broker serves. Without `force`, fails
    /// with `InUse` while clients are connected. If the topic does not exist, deletes the policies and
    /// schemas under its name and fails with `NotFound`.
    #[magnetar_common::boxed]
    pub async fn delete_topic(&self, topic: &TopicName, force: bool) -> Result<(), LoadError> {
        self.node.store.check_regular(topic).await?;
        let target = Target::Topic(topic.clone());
        let mut deleting = self.node.topics.begin_deletion(topic).await?;
        let was_marked = self.node.store.mark_of(&target).await?.is_some();
        let mark = if was_marked { None } else { Some(self.new_topic_mark(topic).await?) };
        let outcome = match deleting.delete(CloseReason::Delete { force }, mark).await {
            Ok(()) => Ok(()),
            Err(LoadError::NotFound(_)) if was_marked => Ok(()),
            Err(missing @ LoadError::NotFound(_)) => {
                self.node.store.mark_missing_topic(topic).await?;
                Err(missing)
            }
            Err(error) => return Err(error),
        };
        self.finish_topic(&target).await?;
        outcome
    }

    /// Finishes the deletion of a topic whose log is already deleted. The caller blocks new loads of the
    /// topic.
    pub(super) async fn finish_topic(&self, target: &Target) -> Result<(), StoreError> {
        crash_points::reached(CrashPoint::LogDeleted).await;
        match self.node.store.mark_of(target).await? {
            Some(mark) => self.finish(&mark).await,
            None => Ok(()),
        }
    }

    /// Force-deletes a non-partitioned topic on its owner, even if clients are connected. A missing topic is
    /// not an error.
    #[magnetar_common::boxed]
    pub async fn delete_plain(&self, topic: &TopicName) -> Result<(), CallError> {
        let here = || self.delete_topic(topic, true).map_err(CallError::from);
        self.node
            .calls
            .call_owner(topic, &routes::delete_topic(topic, false), here)
            .await
            .optional()
            .map(drop)
    }

    /// Deletes a partitioned topic. Without `force` nothing is deleted if any partition has a client.
    #[magnetar_common::boxed]
    pub async fn delete_partitioned(&self, topic: &TopicName, force: bool) -> Result<(), CallError> {
        let record =
            self.node.store.partitions(topic).await?.ok_or_else(|| LoadError::NotFound(topic.clone()))?;
        if !force && !record.deleted {
            let check = |partition| async move { self.check_unused(&partition).await };
            stream::iter(self.partitions_in_use(topic, record.partitions).await?)
                .map(check)
                .buffer_unordered(TOPICS_AT_A_TIME)
                .try_collect::<()>()
                .await?;
        }
        self.run_deletion(self.node.store.mark(&Target::Topic(topic.clone()), Mode::Forced, None).await?)
            .await
    }

    async fn check_unused(&self, partition: &TopicName) -> Result<(), CallError> {
        if !partitions::has_clients(&self.node, partition).await? {
            return Ok(());
        }
        let reason = format!("{partition} has producers or consumers connected; close them, or use --force");
        Err(TopicError::InUse(reason).into())
    }

    /// Deletes the log of a marked non-partitioned topic, or the logs of all partitions of a marked
    /// partitioned topic.
    pub(super) async fn delete_logs_of(&self, topic: &TopicName, mark: &Mark) -> Result<(), CallError> {
        // The owner creates a partition again, so it is asked even if the log is gone.
        if self.recreation_checks(topic, mark).await?.is_some() {
            return self.delete_marked_logs(vec![topic.clone()]).await;
        }
        let logs = match self.node.store.partitions(topic).await?.filter(|record| record.deleted) {
            Some(record) => self.partitions_in_use(topic, record.partitions).await?,
            // A non-persistent topic has no log, and it was closed before it was marked.
            None => Vec::from_iter(self.node.store.topic_exists(topic).await?.then(|| topic.clone())),
        };
        self.delete_marked_logs(logs).await
    }

    /// Returns the partitions that may have messages or clients.
    async fn partitions_in_use(&self, topic: &TopicName, count: u32) -> Result<Vec<TopicName>, StoreError> {
        match topic.domain() {
            Domain::Persistent => self.node.store.stored_partitions(topic).await,
            Domain::NonPersistent => Ok((0..count).map(|number| topic.with_partition(number)).collect()),
        }
    }

    /// Runs [`Self::delete_marked_log`] on the owner of each topic.
    pub(super) async fn delete_marked_logs(&self, topics: Vec<TopicName>) -> Result<(), CallError> {
        let delete = |topic| async move {
            let here = || self.delete_marked_log(&topic).map_err(CallError::from);
            let call = routes::delete_topic(&topic, true);
            if self.node.calls.call_owner(&topic, &call, here).await.optional()?.is_some() {
                self.note_progress(&topic);
            }
            Ok::<(), CallError>(())
        };
        // Every topic is tried, so that one unavailable broker does not keep the topics of the others in service.
        let outcomes = stream::iter(topics).map(delete).buffer_unordered(TOPICS_AT_A_TIME);
        outcomes.fold(Ok(()), |first, next| std::future::ready(first.and(next))).await
    }

    /// Deletes the log and subscriptions of a topic that this broker serves, but only if the topic, its
    /// partitioned topic or its namespace is marked for deletion. Otherwise fails with `NotFound`, because
    /// the request is late and the topic has been recreated.
    #[magnetar_common::boxed]
    pub async fn delete_marked_log(&self, topic: &TopicName) -> Result<(), LoadError> {
        // The topic is opened before the marks are read, so any mark that is found is older than a recreated
        // topic of this name.
        let mut deleting = self.node.topics.begin_deletion(topic).await?;
        let mut targets = vec![Target::Namespace(topic.namespace().clone()), Target::Topic(topic.clone())];
        targets.extend(topic.partition().map(|_| Target::Topic(topic.without_partition())));
        let marks = try_join_all(targets.iter().map(|target| self.node.store.mark_of(target))).await?;
        if marks.iter().flatten().all(|mark| mark.mode == Mode::IfEmpty) {
            deleting.cancel().await;
            return Err(LoadError::NotFound(topic.clone()));
        }
        let outcome = deleting.delete(CloseReason::Delete { force: true }, None).await;
        // A partition is created again while its loads are blocked, because a load under way would miss its cursors.
        let keeping = marks.iter().flatten().find(|mark| mark.keeps_partition());
        if let Some(mark) = keeping
            && matches!(outcome, Ok(()) | Err(LoadError::NotFound(_)))
        {
            self.finish(mark).await?;
        }
        outcome
    }
}
