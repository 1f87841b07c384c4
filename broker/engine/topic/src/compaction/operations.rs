//! Implements the operations that start and end a topic's compaction.

use magnetar_broker_log::cursor::Cursor;
use magnetar_proto_base::ids::Position;

use super::job;
use super::lifecycle::EXPIRED_PROPERTY;
use super::state::{CURSOR, CompactionStatus};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::guards;
use crate::operation::Operation;
use crate::subscription::{PendingWrite, RecordChange};

impl Operation {
    /// Creates the compaction cursor if it is missing, so that no entry is trimmed before it is compacted.
    async fn ensure_compaction(&self) -> Result<(), TopicError> {
        let plan = self.step(|topic| {
            let earliest = topic.state.log.stored()?.ledgers().earliest();
            Ok(topic.compaction.is_none().then_some(earliest))
        });
        let Some(mark) = plan.await? else { return Ok(()) };
        let added = self.add_cursor(CURSOR, &Cursor::new(mark), Default::default()).await?;
        self.step(|topic| {
            let (store, cursor, _) = added.cursor.restore(topic.state.log.ledgers());
            topic.recover_compaction(store, cursor);
            Ok(())
        })
        .await
    }

    pub(super) async fn compact_above_threshold(&self) -> Result<(), TopicError> {
        if !self.step(|topic| Ok(topic.state.policies.compacts())).await? {
            return Ok(());
        }
        self.ensure_compaction().await?;
        let is_due = self.step(|topic| {
            Ok(topic.exceeds_threshold()
                && topic.state.has_current_policies(guards::CLEANING_NEEDS_CURRENT_POLICIES))
        });
        if is_due.await? { self.compact().await } else { Ok(()) }
    }

    /// Starts to rewrite the compacted ledger with indexes, unless a compaction that does so too has begun meanwhile.
    pub(super) async fn number_compacted(&self) -> Result<(), TopicError> {
        self.step(|topic| if topic.is_compacting() { Ok(()) } else { topic.start_compaction(None) }).await
    }

    /// Starts a compaction of all durable entries that are older than the minimum compaction lag.
    #[magnetar_common::boxed]
    pub(crate) async fn compact(&self) -> Result<(), TopicError> {
        let snapshot = self.step(|Topic { state, .. }| {
            let lag_ms = state.policies.cleanup.compaction.map_or(0, |rules| rules.lag_ms_min);
            Ok((state.age_search()?, lag_ms, state.readable_up_to()))
        });
        let (log, lag_ms, readable) = snapshot.await?;
        let to = log.last_older(log.list.next_after(log.list.earliest()), lag_ms).await?.min(readable);
        if log.list.last_confirmed().is_some() {
            self.ensure_compaction().await?;
        }
        let has_work = self.step(move |topic| {
            let horizon = topic.compacted().map(|compacted| compacted.horizon());
            let Some(compaction) = topic.compaction.as_deref_mut() else { return Ok(false) };
            if compaction.running.is_some() {
                return Err(TopicError::Exists("a running compaction of the topic".into()));
            }
            if to <= horizon {
                compaction.last = CompactionStatus::succeeded();
            }
            Ok(to > horizon)
        });
        if has_work.await? { self.compact_up_to(to).await } else { Ok(()) }
    }

    /// Starts a compaction like [`Topic::start_compaction`], after creating the index and the cursor that it needs.
    #[magnetar_common::boxed]
    pub(crate) async fn compact_up_to(&self, to: Option<Position>) -> Result<(), TopicError> {
        if self.step(|topic| Ok(topic.state.policies.cleanup.compaction.is_some())).await? {
            // Index the topic first, so that a message keeps the offset that it has in the log.
            self.index_now().await?;
        }
        self.ensure_compaction().await?;
        self.step(move |topic| topic.start_compaction(to)).await
    }

    /// Disables compaction, as deleting the `__compaction` subscription does in Pulsar. Readers then read the
    /// plain log, and the cursor stops holding back trimming. Returns `NotAllowed` while a policy requires
    /// compaction.
    #[magnetar_common::boxed]
    pub(crate) async fn end_compaction(&self) -> Result<(), TopicError> {
        let check = |topic: &mut Topic| {
            if topic.state.policies.compacts() {
                let reason = "cannot delete the compaction cursor while the compaction threshold or cleanup.policy \
                     requires compaction; remove that policy first";
                return Err(TopicError::NotAllowed(reason.into()));
            }
            topic.compaction.as_ref().map(drop).ok_or_else(|| TopicError::SubscriptionNotFound(CURSOR.into()))
        };
        self.step(check).await?;
        self.check_owner().await?;
        let write = self.step(move |topic| check(topic).map(|()| topic.forget_compacted())).await?;
        self.delete_forgotten(write).await?;
        let list = self.step(|topic| {
            let leftovers = topic.compaction.as_ref().map(|compaction| compaction.leftovers.clone());
            let client = topic.state.env.managed_ledgers.ledgers.clone();
            Ok((leftovers.unwrap_or_default(), client, topic.compacted_options()))
        });
        let (leftovers, client, of) = list.await?;
        for ledger in leftovers {
            job::delete(&client, ledger, &of)
                .await
                .map_err(|error| TopicError::Persistence(error.to_string()))?;
        }
        let delete = self.step(|topic| {
            let compaction = topic.compaction.as_deref_mut().ok_or_else(TopicError::closed)?;
            Ok(compaction.durability.change_record(RecordChange::Delete))
        });
        delete.await?.wait().await?;
        self.step(|topic| {
            topic.compaction = None;
            topic.state.log.stored_mut()?.set_property_in_background(EXPIRED_PROPERTY, None);
            topic.state.due.trim = true;
            Ok(())
        })
        .await
    }

    /// Waits for the write that [`Topic::forget_compacted`] has started, and then starts to delete the compacted ledgers.
    pub(crate) async fn delete_forgotten(&self, write: PendingWrite) -> Result<(), TopicError> {
        write.wait().await?;
        self.step(|topic| {
            let Some(compaction) = &topic.compaction else { return Ok(()) };
            for ledger in &compaction.leftovers {
                topic.spawn_delete(*ledger);
            }
            topic.on_compacted();
            Ok(())
        })
        .await
    }
}
