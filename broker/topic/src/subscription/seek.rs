//! Moves a subscription's cursor to another position (seek).

use std::time::Duration;

use magnetar_broker_log::cursor::Cursor;
use magnetar_proto_base::ids::Position;

use super::state::dispatcher;
use super::subscribing::cursor_at;
use super::{Context, Subscriptions};
use crate::base::Base;
use crate::compaction::Compacted;
use crate::delivery::Finder;
use crate::error::TopicError;
use crate::request::{SeekTarget, StartPosition};

/// How long a non-durable subscription is kept for its reader to reconnect after a seek. Clients normally
/// retry within a second.
const SEEK_RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The cursor property that marks a reset which consumers that read by index have yet to follow. They keep their own
/// offsets, and their next commit would undo the reset. The name is part of the stored format.
const PENDING_RESET_PROPERTY: &str = "magnetar.reset";
/// The cursor properties with the last entry of a skip. They are removed together with the mark of a pending reset.
const SKIPPED_LEDGER_PROPERTY: &str = "magnetar.skipped-ledger";
const SKIPPED_ENTRY_PROPERTY: &str = "magnetar.skipped-entry";

/// Marks a skip like a reset, because a consumer's next commit would undo it too.
pub(super) fn mark_skip(cursor: &mut Cursor, last: Position) {
    cursor.set_properties(vec![
        (PENDING_RESET_PROPERTY.to_owned(), 1),
        (SKIPPED_LEDGER_PROPERTY.to_owned(), last.ledger_id.0.cast_signed()),
        (SKIPPED_ENTRY_PROPERTY.to_owned(), last.entry_id.0.cast_signed()),
    ]);
}

/// A move of a cursor either renews or keeps the TTL of the subscription's backlog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BacklogTtl {
    /// The backlog gets a full TTL, so that it can be replayed.
    Renewed,
    /// Expired messages stay expired.
    Kept,
}

impl Subscriptions {
    pub(crate) fn has_pending_reset(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|subscription| {
            subscription.cursor.properties().iter().any(|(key, _)| key == PENDING_RESET_PROPERTY)
        })
    }

    pub(crate) fn has_skipped(&self, name: &str, position: Position) -> bool {
        let Some(subscription) = self.by_name.get(name) else { return false };
        let number = |property: &str| {
            let found = subscription.cursor.properties().iter().find(|(key, _)| key == property);
            found.map(|(_, value)| value.cast_unsigned())
        };
        let last = number(SKIPPED_LEDGER_PROPERTY).zip(number(SKIPPED_ENTRY_PROPERTY));
        last.is_some_and(|last| (position.ledger_id.0, position.entry_id.0) <= last)
    }

    pub(crate) fn clear_pending_reset(&mut self, name: &str, cx: &Context<'_>) {
        if self.has_pending_reset(name)
            && let Some(subscription) = self.by_name.get_mut(name)
        {
            subscription.cursor.set_properties(Vec::new());
            subscription.note_change(cx);
        }
    }

    /// Returns whether the subscription reads the compacted ledger instead of the log.
    pub(crate) fn reads_compacted(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|subscription| subscription.read_compacted)
    }

    /// Moves a subscription's cursor to `target`. All its consumers are disconnected first, because a client
    /// that stayed connected would lose the permits of the messages that it discards.
    pub(crate) async fn reset_cursor(
        &mut self,
        name: &str,
        target: SeekTarget,
        ttl: BacklogTtl,
        base: &mut Base,
        compacted: Option<&Compacted>,
    ) -> Result<(), TopicError> {
        base.log.stored()?;
        let compacted = compacted.filter(|_| self.reads_compacted(name));
        let found = match (&target, compacted) {
            (SeekTarget::PublishTime(unix_ms), Some(compacted)) => compacted.find_by_time(*unix_ms).await?,
            _ => None,
        };
        let target = match found {
            Some(position) => SeekTarget::Id(StartPosition::At { position, ack_set: Vec::new() }),
            None => target,
        };
        let mut cursor = match target {
            SeekTarget::Id(start) => cursor_at(base, &start, compacted),
            SeekTarget::PublishTime(unix_ms) => {
                let found = Finder::of(base)?.find_by_time(unix_ms).await?;
                let list = base.log.ledgers();
                Cursor::new(
                    found
                        .map_or(list.latest(), |position| list.mark_before(position))
                        .min(base.stable_mark()),
                )
            }
        };
        if base.log.ledgers().next_index().is_some() {
            cursor.set_properties(vec![(PENDING_RESET_PROPERTY.to_owned(), 1)]);
        }
        self.disconnect_consumers(name, &base.context(None));
        let Some(subscription) = self.by_name.get_mut(name) else {
            return Err(TopicError::SubscriptionNotFound(name.to_owned()));
        };
        // The commit of a cumulative acknowledgement would skip all messages that a rewind is meant to replay.
        *cursor.pending_mut() = subscription.cursor.pending().without_cumulative();
        subscription.cursor = cursor;
        subscription.dispatcher = dispatcher(subscription.kind, &subscription.key_shared, base);
        subscription.dead_letters.clear();
        subscription.history = None;
        if ttl == BacklogTtl::Renewed {
            subscription.set_at_ms = base.now_ms();
        }
        subscription.rewind(base.log.ledgers());
        if let Some(durability) = &mut subscription.durability {
            durability.persist_now(&subscription.cursor).await?;
        } else {
            // A non-durable subscription normally ends with its last consumer, but this consumer is about to
            // reconnect.
            subscription.reconnect_deadline = Some(base.now() + SEEK_RECONNECT_TIMEOUT);
        }
        base.due.age_check = true;
        base.due.trim = true;
        Ok(())
    }
}
