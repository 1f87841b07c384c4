//! Implements the operations that create a durable subscription, change its record, or delete it.

use std::collections::BTreeMap;

use magnetar_broker_log::cursor::{AddedCursor, Cursor, CursorError};
use magnetar_broker_log::managed_ledger::MarkDelete;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::LedgerId;

use super::durability::{Durability, PendingWrite, RecordChange};
use super::filter::Selectors;
use super::selecting::KnownFilters;
use super::subscribing::cursor_after;
use super::{Subscriptions, saved};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::is_internal_cursor;
use crate::operation::{Operation, Subject};
use crate::policies::PolicyError;
use crate::replication::is_replicator;
use crate::request::{Name, SubscriptionType};
use crate::retention::ReaderChange;
use crate::retention::TopicRecord;
use crate::state::TopicState;

type Properties = BTreeMap<String, String>;

/// The readers for which a subscription is created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readers {
    /// Consumers may get messages without a record of it, so a later queue counts its backlog as redelivered.
    Any,
    /// A queue is attached later, and records its deliveries from the first one on.
    Queue,
}

impl Operation {
    /// Stores a new cursor of the topic, or takes over one of that name which the topic does not know of. If another
    /// broker has taken the topic over, nothing is stored and the topic is marked as failed.
    #[magnetar_common::boxed]
    pub(crate) async fn add_cursor(
        &self,
        name: &str,
        cursor: &Cursor,
        properties: Properties,
    ) -> Result<AddedCursor, TopicError> {
        // A write that has begun holds up the topic's other operations until an outage has ended.
        self.check_owner().await?;
        if !is_internal_cursor(name) && !is_replicator(name) {
            self.admit_subscription().await?;
        }
        let begin = self.step(|topic| Ok((topic.state.owner()?, topic.state.env.config.clone())));
        let (mut owner, config) = begin.await?;
        match owner.add_cursor(&config, name, cursor.snapshot(), properties).await {
            Ok(added) => Ok(added),
            Err(error @ CursorError::Fenced(_)) => {
                self.step(move |topic| {
                    topic.state.fail(&error.to_string());
                    Err(TopicError::NotReady(error.to_string()))
                })
                .await
            }
            Err(error) => Err(TopicError::Metadata(error.to_string())),
        }
    }

    /// Fails if the metadata store or the tenant's metadata quota has no room for another cursor.
    async fn admit_subscription(&self) -> Result<(), TopicError> {
        let begin = self.step(|Topic { state, .. }| {
            let topic =
                state.name.parse::<TopicName>().map_err(|error| TopicError::Invalid(error.to_string()))?;
            Ok(state.env.policies.admit_subscription(&topic))
        });
        let admission = begin.await?;
        admission.await.map_err(|error| match error {
            PolicyError::Unavailable(reason) => TopicError::Metadata(reason),
            PolicyError::Unusable(reason) => TopicError::NotAllowed(reason),
        })
    }

    /// Creates a durable subscription after `mark`. The caller has checked that there is none of this name.
    ///
    /// The subscription holds no message until its cursor is durable, so it then starts at what the log still has.
    pub(crate) async fn create_subscription(
        &self,
        name: Name,
        mark: MarkDelete,
        properties: Properties,
        kind: SubscriptionType,
    ) -> Result<(), TopicError> {
        self.create_subscription_for(Readers::Any, name, mark, properties, kind).await
    }

    #[magnetar_common::boxed]
    pub(crate) async fn create_subscription_for(
        &self,
        readers: Readers,
        name: Name,
        mark: MarkDelete,
        properties: Properties,
        kind: SubscriptionType,
    ) -> Result<(), TopicError> {
        let is_limited = !is_replicator(&name);
        let check = self.step(move |Topic { subscriptions, state, .. }| {
            if is_limited {
                subscriptions.check_subscription_limit(0, state)?;
            }
            subscriptions.check_hard_limit()?;
            let history = (readers == Readers::Queue).then(|| Box::new(saved::QueueHistory::new(state)));
            Ok((state.now_ms(), history))
        });
        let (now_ms, history) = check.await?;
        let record = saved::first_record(now_ms, mark, history.as_ref().map(|history| history.generation));
        let mut first = Cursor::new(mark);
        first.set_attachment(record.clone());
        let added = self.add_cursor(&name, &first, properties).await?;
        self.step(move |topic| {
            let starts_compacted = mark == MarkDelete::before(LedgerId(0)) && topic.compacted().is_some();
            let Topic { subscriptions, state, .. } = topic;
            // A reader may have taken the name meanwhile.
            subscriptions.forget(&name, state);
            let (store, mut cursor, properties) = added.cursor.restore(state.log.ledgers());
            let stored_mark = if added.is_new { mark } else { cursor.mark_delete() };
            if added.is_new {
                cursor = if starts_compacted { Cursor::new(mark) } else { cursor_after(state, mark) };
                cursor.set_attachment(record);
            } else if !kind.is_single() {
                cursor.wait_before_all(false, state.log.ledgers());
            }
            let mut durability = Durability::new(store, stored_mark);
            if cursor.mark_delete() != stored_mark {
                durability.changed(None, state.now());
            }
            subscriptions.insert(&name, cursor, Some(durability), properties, kind, state)?;
            if added.is_new {
                subscriptions.find_mut(&name)?.history = history;
            }
            Ok(())
        })
        .await
    }

    /// Deletes a subscription and its cursor, and disconnects its consumers. No consumer joins after `check` has allowed
    /// that. After an error the subscription remains with its messages, and the call can be retried.
    #[magnetar_common::boxed]
    pub(crate) async fn delete_cursor(
        &self,
        name: Name,
        check: impl FnOnce(&mut Topic) -> Result<bool, TopicError> + Send + 'static,
    ) -> Result<bool, TopicError> {
        let deleted = name.clone();
        let begin = self.step(move |topic| {
            Ok(check(topic)?.then(|| topic.subscriptions.change_record(&deleted, RecordChange::Delete)))
        });
        let Some(deletion) = begin.await? else { return Ok(false) };
        deletion.wait().await?;
        // A registration that stays is removed by the first consumer of a later subscription of this name.
        let listed = name.clone();
        let is_listed = move |record: &TopicRecord| record.subscriptions.contains_key(&*listed);
        if let Err(error) = self.unregister(ReaderChange::RemoveDeleted(name.to_string()), is_listed).await {
            tracing::warn!(subscription = %name, %error, "a deleted subscription stays in the record of its topic's readers");
        }
        Ok(true)
    }

    /// Deletes a subscription like [`Self::delete_cursor`], and removes it from the topic.
    pub(crate) async fn delete_subscription(
        &self,
        name: Name,
        check: impl FnOnce(&mut Topic) -> Result<bool, TopicError> + Send + 'static,
    ) -> Result<bool, TopicError> {
        if !self.delete_cursor(name.clone(), check).await? {
            return Ok(false);
        }
        self.step(move |Topic { subscriptions, state, .. }| {
            subscriptions.forget(&name, state);
            Ok(true)
        })
        .await
    }

    /// Replaces a subscription's properties with the result of `edit`, and returns that when it is durable.
    #[magnetar_common::boxed]
    pub(crate) async fn edit_properties(
        &self,
        name: Name,
        edit: impl FnOnce(&mut Properties) + Send + 'static,
    ) -> Result<Properties, TopicError> {
        let found = name.clone();
        let read = self.step(move |Topic { subscriptions, state, .. }| {
            Ok((subscriptions.properties(&found, state)?, subscriptions.has_stored_cursor(&found)))
        });
        let (mut properties, is_stored) = read.await?;
        edit(&mut properties);
        Selectors::parse(&properties)?;
        if is_stored {
            self.check_owner().await?;
            self.change_record(name.clone(), RecordChange::Properties(properties.clone())).await?;
        }
        self.step(move |topic| {
            let subscription = topic.subscriptions.find_mut(&name)?;
            subscription.properties = properties.clone();
            subscription.known_filters = KnownFilters::default();
            // The change may have ended a pause.
            subscription.due = true;
            Ok(properties)
        })
        .await
    }

    /// Clears a subscription's persisted idle time before a consumer joins. After a crash, the stale time
    /// could otherwise expire a subscription that was in use.
    #[magnetar_common::boxed]
    pub(crate) async fn record_use(&self, name: Name) -> Result<(), TopicError> {
        let found = name.clone();
        let is_recorded = self.step(move |topic| {
            Ok(topic.subscriptions.durability(&found).is_some_and(Durability::is_recorded_as_unused))
        });
        if is_recorded.await? { self.change_record(name, RecordChange::Unused(None)).await } else { Ok(()) }
    }

    async fn change_record(&self, name: Name, change: RecordChange) -> Result<(), TopicError> {
        self.step(move |topic| Ok(topic.subscriptions.change_record(&name, change))).await?.wait().await
    }
}

impl Subscriptions {
    /// Starts to change the record of a subscription's cursor. A subscription that is not durable has none.
    pub(super) fn change_record(&mut self, name: &str, change: RecordChange) -> PendingWrite {
        self.durability_mut(name).map_or(PendingWrite::NONE, |durability| durability.change_record(change))
    }

    /// Returns whether a consumer can use the subscription only after an operation.
    pub(crate) fn is_changing(&self, name: &str, state: &TopicState) -> bool {
        // A client discards the messages that it receives before the response to its seek.
        let is_reset = matches!(state.operations.running(), Some(Subject::Reset(reset)) if **reset == *name);
        let is_unusable =
            |durability: &Durability| durability.is_ending() || durability.is_recorded_as_unused();
        is_reset || self.durability(name).is_some_and(is_unusable)
    }

    /// Removes a subscription whose cursor is not stored, and disconnects its consumers.
    pub(super) fn forget(&mut self, name: &str, state: &mut TopicState) {
        if self.contains(name) {
            self.disconnect_consumers(name, &state.context(None));
            self.pass_on_origin(name, state);
            self.by_name.remove(name);
            state.due.release = true;
            state.due.trim = true;
        }
    }
}
