//! Deletes all messages of a topic on an operator's request.
//!
//! The messages expire as they do under a retention policy, so one write of the topic's record hides them from every reader.
//! A later trim frees their ledgers, on this broker or on the next owner.

use magnetar_proto_base::ids::{EntryId, Position};

use crate::actor::Topic;
use crate::error::TopicError;
use crate::operation::Operation;
use crate::subscription::PendingWrite;

/// The last entry that a truncation hides, and the index after it if the topic is indexed.
type End = (Position, Option<u64>);

impl Operation {
    /// Hides all readable entries durably. The entries from the oldest open transaction on stay, so that its commit
    /// delivers all of them.
    pub(crate) async fn truncate(&self) -> Result<(), TopicError> {
        self.check_owner().await?;
        let begin = self.step(|topic| {
            let (end, writes) = topic.move_cursors_to_end()?;
            // The compacted ledger may still have messages whose log was trimmed.
            Ok((end, writes, topic.forget_compacted()))
        });
        let (end, writes, compaction) = begin.await?;
        for write in writes {
            write.wait().await?;
        }
        self.delete_forgotten(compaction).await?;
        self.record(move |topic| {
            if let Some(end) = end {
                topic.hide_up_to(end)?;
            }
            topic.publish_bounds();
            Ok(())
        })
        .await
    }
}

impl Topic {
    /// Moves all cursors past the readable entries, because no durable cursor may need an entry that expires.
    fn move_cursors_to_end(&mut self) -> Result<(Option<End>, Vec<PendingWrite>), TopicError> {
        self.handle_pending_log_events();
        let Some(last) = self.state.readable_up_to() else { return Ok((None, Vec::new())) };
        self.publish_bounds();
        let end_index = self.state.index.as_ref().map(|index| index.stable_end());
        let mut writes = vec![self.state.write_transactions_snapshot()];
        for name in self.subscriptions.names() {
            writes.push(self.subscriptions.skip_to(&name, Some(last), &mut self.state)?.write);
        }
        if let Some(deduplication) = self.publishing.deduplication_mut() {
            writes.push(deduplication.write_snapshot(self.state.log.ledgers(), self.state.now()));
        }
        Ok((Some((last, end_index)), writes))
    }

    fn hide_up_to(&mut self, (last, end_index): End) -> Result<(), TopicError> {
        self.state.cache.expire(last);
        self.state.due.trim = true;
        let ml = self.state.log.stored_mut()?;
        if let Some(index) = &mut self.state.index {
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
        Ok(())
    }
}
