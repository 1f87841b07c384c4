//! Registers a topic's readers in its record, and keeps the topic's copy of that record current.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::actor::Topic;
use crate::error::TopicError;
use crate::event::Event;
use crate::handle::Handle;
use crate::operation::Operation;
use crate::request::Name;
use crate::retention::{ReaderChange, Role, TopicRecord};
use crate::state::TopicState;
use crate::upkeep::FoundGroups;

/// Timeout for a registration, so that a reader with a position is not held up by an outage of the metadata store.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A topic's access to its record, and to the offsets of Kafka's groups. Each call takes the name of a partition.
pub trait ReaderRegistry: Send + Sync {
    fn read(&self, topic: &str) -> BoxFuture<'static, Result<TopicRecord, String>>;

    /// Changes the record durably, and returns it. Nothing is stored before the cluster has the format version for it.
    fn change(&self, topic: &str, change: ReaderChange) -> BoxFuture<'static, Result<TopicRecord, String>>;

    /// Asks all coordinators for the groups that read the partition, and makes the record list them. The future has its
    /// own timeout.
    fn groups(&self, topic: &str) -> BoxFuture<'static, Result<GroupsAnswer, String>>;

    /// Returns the highest offset that running coordinators have reported lately. It is only good for statistics.
    fn fastest_reported(&self, topic: &str) -> Option<u64>;
}

/// The place of a Kafka group in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOffset {
    /// The full name of the group.
    pub name: String,
    /// The next offset that the group reads, or `None` if it has never committed one.
    pub offset: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct GroupsAnswer {
    pub record: TopicRecord,
    pub groups: Vec<GroupOffset>,
}

impl TopicState {
    /// Takes a copy of the record, unless the topic has a newer one.
    pub(crate) fn set_record(&mut self, record: TopicRecord) {
        // The count of revisions starts again after damage.
        let is_absent = record.revision == 0;
        let is_comparable =
            record.role != Role::Unknown && (is_absent || record.incarnation == self.record.incarnation);
        if *self.record != record && (!is_comparable || record.revision >= self.record.revision) {
            *self.record = record;
            self.due.trim = true;
            self.due.expire_groups = true;
        }
    }

    /// Starts to read the record, for a topic in which no group holds messages.
    pub(crate) fn read_record(&self) -> Option<BoxFuture<'static, FoundGroups>> {
        let (registry, topic) = self.registry()?;
        let request = registry.read(&topic);
        Some(Box::pin(async move { Ok((request.await?, Vec::new())) }))
    }

    fn registry(&self) -> Option<(Arc<dyn ReaderRegistry>, Name)> {
        let registry = self.env.readers.clone().filter(|_| self.log.is_stored())?;
        Some((registry, self.name.clone()))
    }
}

fn unregistered(reason: &str) -> TopicError {
    TopicError::NotReady(format!("could not update the record of the topic's readers: {reason}"))
}

impl Handle {
    /// Changes the topic's record durably, unless the topic's copy shows the change. A group is registered after its
    /// subscription was created, so that no later subscription of that name is taken for the group.
    #[magnetar_common::boxed]
    pub async fn change_readers(&self, change: ReaderChange) -> Result<(), TopicError> {
        let begin = self.run_sync(move |Topic { state, subscriptions, .. }| {
            let is_new = match &change {
                // Consumers repeat their registrations, which must not cost a copy of the record.
                ReaderChange::Add(kind, name) if state.record.subscriptions.get(name) == Some(kind) => false,
                // A Pulsar consumer expects its backlog to outlast the retention.
                ReaderChange::Add(kind, name)
                    if kind.is_group_with_cursor() && subscriptions.has_pulsar_consumers(name) =>
                {
                    false
                }
                ReaderChange::Add(_, name) if !state.record.has_room_for(name) => {
                    return Err(unregistered("it lists too many groups"));
                }
                _ => TopicRecord::clone(&state.record).apply(std::slice::from_ref(&change), 0),
            };
            let Some((registry, topic)) = state.registry().filter(|_| is_new) else { return Ok(None) };
            // The topic learns of a change that outlasts the timeout too.
            let request = registry.change(&topic, change);
            let events = state.events.clone();
            let task = tokio::spawn(async move {
                let record = request.await?;
                let (applied, is_applied) = tokio::sync::oneshot::channel();
                events.send(Event::Step(Box::new(move |topic| {
                    topic.state.set_record(record);
                    let _ = applied.send(());
                })));
                is_applied.await.map_err(|_| "the topic has closed".to_owned())
            });
            Ok(Some((task, state.env.environment.clock.sleep(REGISTRATION_TIMEOUT))))
        });
        let Some((task, timeout)) = begin.await? else { return Ok(()) };
        tokio::select! {
            biased;
            Ok(outcome) = task => outcome.map_err(|reason| unregistered(&reason)),
            () = timeout => Err(unregistered("the metadata store does not respond")),
        }
    }

    /// Makes the topic read its record again in the background.
    pub async fn refresh_record(&self) -> Result<(), TopicError> {
        self.run_sync(|Topic { state, .. }| {
            let Some((registry, topic)) = state.registry() else { return Ok(()) };
            let request = registry.read(&topic);
            let events = state.events.clone();
            tokio::spawn(async move {
                // After a failure, the topic still reads the record before it deletes what a group may need.
                if let Ok(record) = request.await {
                    events.send(Event::Step(Box::new(move |topic| topic.state.set_record(record))));
                }
            });
            Ok(())
        })
        .await
    }

    pub async fn record(&self) -> Result<TopicRecord, TopicError> {
        self.run_sync(|topic| Ok(TopicRecord::clone(&topic.state.record))).await
    }
}

impl Operation {
    /// Makes a change to the record, if `is_due` accepts the topic's copy of it.
    pub(crate) async fn unregister(
        &self,
        change: ReaderChange,
        is_due: impl FnOnce(&TopicRecord) -> bool + Send + 'static,
    ) -> Result<(), TopicError> {
        let begin = self.step(move |Topic { state, .. }| {
            let found = if is_due(&state.record) { state.registry() } else { None };
            Ok(found.map(|(registry, topic)| registry.change(&topic, change)))
        });
        let Some(request) = begin.await? else { return Ok(()) };
        let record = request.await.map_err(|reason| unregistered(&reason))?;
        self.step(move |topic| {
            topic.state.set_record(record);
            Ok(())
        })
        .await
    }
}
