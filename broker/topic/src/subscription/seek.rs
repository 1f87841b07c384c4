//! Moving a subscription.

use std::time::Duration;

use magnetar_broker_log::cursor::Cursor;

use super::Subscriptions;
use super::state::dispatcher;
use super::subscribing::cursor_at;
use crate::base::Base;
use crate::compaction::Compacted;
use crate::delivery::Finder;
use crate::error::TopicError;
use crate::request::{SeekTarget, StartPosition};

/// How long a reader that was sent away by its own seek may take to come back. Clients try again within a second.
const RETURN_WITHIN: Duration = Duration::from_secs(60);

impl Subscriptions {
    /// What the subscription reads in place of the log.
    pub(crate) fn reads_compacted(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|subscription| subscription.read_compacted)
    }

    /// Every consumer is told to go before the cursor moves: a client that stays connected would keep permits for
    /// messages which it threw away.
    pub(crate) async fn reset_cursor(
        &mut self,
        name: &str,
        target: SeekTarget,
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
        let cursor = match target {
            SeekTarget::Id(start) => cursor_at(base, &start, compacted),
            SeekTarget::PublishTime(unix_ms) => {
                let found = Finder::of(base)?.find_by_time(unix_ms).await?;
                let list = base.log.ledgers();
                Cursor::new(found.map_or(list.latest(), |position| list.mark_before(position)))
            }
        };
        self.disconnect_consumers(name, &base.context(None));
        let Some(subscription) = self.by_name.get_mut(name) else {
            return Err(TopicError::SubscriptionNotFound(name.to_owned()));
        };
        subscription.cursor = cursor;
        subscription.dispatcher = dispatcher(subscription.kind, &subscription.key_shared, base);
        subscription.departing.clear();
        subscription.set_at_ms = base.now_ms();
        subscription.rewind(base.log.ledgers());
        if let Some(durability) = &mut subscription.durability {
            durability.persist_now(&subscription.cursor).await?;
        } else {
            // It would have ended with its last consumer, but that one is about to come back.
            subscription.forsaken_at = Some(base.now() + RETURN_WITHIN);
        }
        (base.due.look, base.due.trim) = (true, true);
        Ok(())
    }
}
