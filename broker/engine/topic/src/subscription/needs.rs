//! Reports which messages the durable subscriptions have consumed and which they still need.

use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_proto_base::ids::Position;

use super::Subscriptions;
use super::state::Subscription;
use crate::retention::{Reader, ReaderKind};
use crate::state::TopicState;

impl Subscriptions {
    /// Returns the durable subscriptions. A cursor that has moved back needs its entries before that move is durable.
    pub(crate) fn readers<'a>(&'a self, state: &'a TopicState) -> impl Iterator<Item = Reader> + 'a {
        self.by_name.values().filter_map(|subscription| {
            let durable = subscription.durability.as_ref()?.durable_mark_delete();
            Some(Reader {
                name: subscription.name.clone(),
                kind: subscription.reader_kind(state),
                position: Some(durable.min(subscription.cursor.mark_delete())),
                origin: subscription.origin,
                has_backlog: subscription.has_backlog(state.log.ledgers()),
                is_connected: subscription.is_used(),
            })
        })
    }

    pub(crate) fn has_pulsar_consumers(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|subscription| !subscription.consumers.is_empty())
    }

    pub(crate) fn has_non_durable(&self) -> bool {
        self.by_name.values().any(|subscription| subscription.durability.is_none())
    }

    /// Moves the groups past the entries that the retention or a deletion of records has removed. The retention does not
    /// move a group that holds its backlog from before the migration.
    pub(crate) fn skip_groups_through(
        &mut self,
        expired: Option<Position>,
        deleted: Option<Position>,
        is_compacted: bool,
        state: &TopicState,
    ) {
        let list = state.log.ledgers();
        let mut behind = Vec::new();
        for subscription in self.by_name.values() {
            let mark = subscription.cursor.mark_delete();
            let last = expired.filter(|_| !state.record.is_migrated_after(mark, list)).max(deleted);
            if let Some(last) = last
                && !mark.covers(last)
                && subscription.reader_kind(state).is_group_with_cursor()
            {
                behind.push((subscription.name.clone(), last));
            }
        }
        for (name, last) in behind {
            let Some(subscription) = self.by_name.get_mut(&name) else { continue };
            if is_compacted && !subscription.is_used() {
                subscription.cursor.wait_before_all(true, list);
            }
            let skipped = subscription.skip_through(last, list);
            subscription.counters.expired.add(skipped, 0);
            if let Some(durability) = &mut subscription.durability {
                durability.changed(None, state.now());
            }
        }
    }

    /// Lets the subscriptions that continue where one ends count its messages as consumed, before that one is removed.
    pub(super) fn pass_on_origin(&mut self, name: &str, state: &TopicState) {
        let is_consumer =
            |found: &Subscription| found.durability.is_some() && found.reader_kind(state).is_subscription();
        let Some(ended) = self.by_name.get(name).filter(|found| is_consumer(found)) else { return };
        let origin = ended.origin;
        let end = Some(ended.cursor.mark_delete());
        let is_heir =
            |found: &&Subscription| is_consumer(found) && origin < found.origin && found.origin <= end;
        let heirs = self.by_name.values().filter(is_heir).map(|heir| heir.name.clone());
        for heir in Vec::from_iter(heirs) {
            if let Some(heir) = self.by_name.get_mut(&heir) {
                heir.origin = origin;
            }
        }
    }
}

impl Subscription {
    pub(super) fn reader_kind(&self, state: &TopicState) -> ReaderKind {
        match state.record.kind_of(&self.name) {
            // The registration of another partition's group does not take messages from a connected consumer.
            kind if kind.is_group_with_cursor() && !self.consumers.is_empty() => ReaderKind::Subscription,
            kind => kind,
        }
    }

    fn has_backlog(&self, list: &LedgerList) -> bool {
        if self.cursor.individually_acked() == 0 {
            return list.holds(list.next_after(self.cursor.mark_delete()));
        }
        self.backlog(list) > 0
    }

    /// Updates the origin before the cursor is moved to `mark`. A seek consumes none of the messages that it passes.
    pub(super) fn move_origin(&mut self, mark: MarkDelete, list: &LedgerList) {
        if list.next_after(mark) > list.next_after(self.cursor.mark_delete()) {
            self.origin = Some(mark);
        } else {
            self.origin = self.origin.min(Some(mark));
        }
    }
}
