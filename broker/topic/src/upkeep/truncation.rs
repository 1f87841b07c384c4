//! Deletes all messages of a topic on an operator's request.
//!
//! The messages expire as they do under a retention policy, so one write of the topic's record hides them from every reader.
//! A later trim frees their ledgers, on this broker or on the next owner.

use magnetar_proto_base::ids::{EntryId, Position};

use crate::actor::Topic;
use crate::error::TopicError;

impl Topic {
    /// Hides all readable entries durably. The entries from the oldest open transaction on stay, so that its commit
    /// delivers all of them.
    pub(crate) async fn truncate(&mut self) -> Result<(), TopicError> {
        self.base.log.stored()?;
        self.handle_pending_log_events();
        let Some(last) = self.base.readable_up_to() else {
            // The compacted ledger may still have messages whose log was trimmed.
            self.forget_compacted().await?;
            self.publish_bounds();
            return Ok(());
        };
        self.publish_bounds();
        let end_index = self.base.index.as_ref().map(|index| index.stable_end());

        // No durable cursor may need an entry that expires.
        for name in self.subscriptions.names() {
            self.subscriptions.skip_to(&name, Some(last), &mut self.base).await?;
        }
        if let Some(deduplication) = self.publishing.deduplication_mut() {
            deduplication.persist_snapshot(self.base.log.ledgers()).await?;
        }
        self.base.persist_transactions().await?;
        self.forget_compacted().await?;

        self.base.cache.expire(last);
        self.base.due.trim = true;
        let ml = self.base.log.stored_mut()?;
        if let Some(index) = &mut self.base.index {
            index.move_start(ml, end_index, end_index);
        }
        // The ledger of `last` may have been deleted from behind the others.
        let list = ml.ledgers();
        let last_stored = if list.get(last.ledger_id).is_some() { Some(last) } else { list.previous(last) };
        if let Some(last_stored) = last_stored {
            ml.expire(last_stored);
        }
        // A ledger that has or may get later entries must stay.
        for (id, info) in ml.ledgers().iter() {
            if let Some(entries @ 1..) = info.entries() {
                let end = Position::new(id, EntryId(entries - 1));
                if end <= last {
                    self.upkeep.force_truncation(end);
                }
            }
        }
        // An empty change waits for the earlier ones.
        let stored = ml.change_properties(Vec::new()).await;
        self.publish_bounds();
        stored.map_err(|error| TopicError::Metadata(error.to_string()))
    }
}
