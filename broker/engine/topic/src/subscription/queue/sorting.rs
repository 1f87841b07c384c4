//! Decides which takers may have a message when consumers have selectors or the queue has groups.
//!
//! A message that none of its takers can take now is set aside, so that it does not hold up the others. It still counts as
//! ready, and is recalled when one of its takers has room.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::Position;

use super::{Queue, Stage, is_lease_holder};
use crate::dispatch::{Amount, Aside, ConsumerId, GroupOwner, GroupRanks, Groups, Lane, MessageId, Ranking};
use crate::subscription::Context;
use crate::subscription::filter::Verdict;
use crate::subscription::state::Subscription;

/// The range of the number of entries that are recalled at a time for one taker. It may want none of them.
const RECALLED_MIN: usize = 4;
const RECALLED_MAX: usize = 100;
/// Minimum interval between two searches for expired messages. Each reads all entries that were set aside.
const REVIEW_INTERVAL_MS: u64 = 30_000;
/// Number of messages that may be set aside although the tenant's memory for queues is exhausted.
const GUARANTEED_MESSAGES: u64 = 10_000;
/// Number of groups with waiting messages whose priorities are kept apart, and that number while memory is scarce.
const RANKED_GROUPS_MAX: usize = 65_536;
const GUARANTEED_RANKED_GROUPS: usize = 1_024;

#[derive(Default)]
pub(super) struct Sorting {
    pub(super) aside: Aside,
    groups: Groups,
    ranks: GroupRanks,
    /// The groups of the last entry, because a batch may be offered once for each of its messages.
    last_opened: Option<(Position, Arc<[Option<u32>]>)>,

    /// The earliest time at which a message that was set aside expires, in ms since 1970.
    expires_ms: Option<u64>,
    /// The earliest time of the next review, in ms since 1970.
    review_from_ms: u64,
}

/// The groups of the messages of one entry, if the queue has groups.
pub(super) struct EntryGroups(Option<Arc<[Option<u32>]>>);

impl EntryGroups {
    pub(super) fn of(&self, message: MessageId) -> Option<u32> {
        let index = message.part.map_or(0, |part| part.index as usize);
        *self.0.as_ref()?.get(index)?
    }
}

/// The takers that may have one message.
pub(super) struct Audience {
    /// The lanes in ascending order.
    pub(super) lanes: Vec<Lane>,
    group: Option<u32>,
    position: Position,
    priority: u8,
}

/// Returns whether an open transaction has acknowledged this message, or another one of its entry.
fn is_in_transaction(cursor: &Cursor, message: MessageId) -> bool {
    cursor.pending().at(message.position).next().is_some()
}

impl Sorting {
    pub(super) fn memory_bytes(&self) -> usize {
        self.aside.memory_bytes() + self.groups.memory_bytes() + self.ranks.memory_bytes()
    }
}

impl Queue {
    /// Returns whether the queue has groups, or has had a consumer with a selector.
    pub(super) fn is_sorted(&self) -> bool {
        self.sorting.is_some() || self.options.groups_of.is_some()
    }

    pub(in crate::subscription) fn amount_aside(&self) -> Amount {
        self.sorting.as_ref().map(|sorting| sorting.aside.amount()).unwrap_or_default()
    }

    /// Passes the entries and the groups of a consumer that has left on to the others.
    pub(super) fn remove_taker(&mut self, id: ConsumerId) {
        let Some(sorting) = &mut self.sorting else { return };
        if sorting.groups.remove_consumer(id) {
            sorting.aside.hand_over(Lane::Consumer(id));
        } else {
            sorting.aside.close(Lane::Consumer(id));
        }
    }

    /// Tells a message's group that its entry is set aside.
    pub(super) fn note_aside(&mut self, audience: Option<&Audience>) {
        if let Some((audience, sorting)) = audience.zip(self.sorting.as_mut())
            && let Some(group) = audience.group
        {
            sorting.groups.note_aside(group, audience.position);
        }
    }

    /// Closes the group of a message that was just handed out.
    pub(super) fn close_group(&mut self, audience: Option<&Audience>) {
        if let Some((audience, sorting)) = audience.zip(self.sorting.as_mut())
            && let Some(group) = audience.group
        {
            sorting.groups.close(group, audience.position);
        }
    }

    /// Returns whether an entry that ranks before this message was set aside.
    pub(super) fn has_earlier_aside(&self, audience: Option<&Audience>) -> bool {
        let sorted = audience.zip(self.sorting.as_ref());
        sorted.is_some_and(|(audience, sorting)| {
            sorting.aside.has_earlier(None, audience.position, audience.priority)
        })
    }

    /// Has the entries that were set aside checked for expiry at this time, or at the first review after it.
    pub(super) fn note_expiry_aside(&mut self, expires_ms: Option<u64>) {
        if let Some(sorting) = &mut self.sorting {
            sorting.expires_ms = sorting.expires_ms.into_iter().chain(expires_ms).min();
        }
    }

    /// Returns whether a taker wants a message, and has no earlier one waiting for it.
    pub(super) fn admits(&self, audience: Option<&Audience>, lane: Lane) -> bool {
        let Some((audience, sorting)) = audience.zip(self.sorting.as_ref()) else { return true };
        audience.lanes.binary_search(&lane).is_ok()
            && !sorting.aside.has_earlier(Some(lane), audience.position, audience.priority)
    }
}

impl Subscription {
    /// Begins, updates or ends the sorting, before a dispatch.
    pub(super) fn prepare_sorting(&mut self, cx: &Context<'_>) {
        let queue = self.mode.queue_mut().expect("only a queue is sorted");
        if self.selection.is_none() && queue.options.groups_of.is_none() {
            queue.sorting.take_if(|sorting| sorting.aside.is_empty());
            if queue.sorting.is_none() {
                return;
            }
        }
        let pool = self.dispatcher.pool();
        let sorting = queue.sorting.get_or_insert_default();
        let is_held =
            |message| pool.pending.holder(message).is_some() || is_in_transaction(&self.cursor, message);
        if sorting.groups.forget_idle(is_held) {
            sorting.aside.close_all();
        }
        sorting.aside.open(Lane::Pulls);
        for member in pool.members.as_slice() {
            sorting.aside.open(Lane::Consumer(member.id));
        }
        let has_resumed = sorting.groups.resume(|message| {
            pool.pending.holder(message).is_some_and(is_lease_holder)
                || is_in_transaction(&self.cursor, message)
        });
        for lane in sorting.groups.free_closed(is_held, |position| self.cursor.is_acked(position)) {
            sorting.aside.share(lane);
        }
        if sorting.aside.is_empty() && queue.ranking.as_ref().and_then(Ranking::first_rank).is_none() {
            sorting.ranks = GroupRanks::default();
        }
        if sorting.groups.free_settled(is_held) || has_resumed {
            sorting.aside.hand_over(Lane::BlockedGroups);
        }
        if sorting.expires_ms.is_some_and(|at_ms| at_ms.max(sorting.review_from_ms) <= cx.now_ms) {
            sorting.expires_ms = None;
            sorting.review_from_ms = cx.now_ms + REVIEW_INTERVAL_MS;
            sorting.aside.close(Lane::Review);
            sorting.aside.open(Lane::Review);
        }
    }

    pub(super) fn wake_for_review(&mut self, cx: &Context<'_>) {
        let queue = self.queue_mut();
        if let Some(sorting) = &queue.sorting
            && let Some(expires_ms) = sorting.expires_ms
        {
            let wait_ms = expires_ms.max(sorting.review_from_ms).saturating_sub(cx.now_ms);
            queue.wake_by(cx.now + Duration::from_millis(wait_ms));
        }
    }

    /// Puts the entries back into the queue for which a taker has room, and those that must expire or be dropped.
    pub(super) fn recall(&mut self, cx: &Context<'_>) {
        let queue = self.queue();
        if queue.amount_aside().messages == 0 || queue.has_seen_head || self.dispatcher.replay_len() > 0 {
            return;
        }
        let mut due = vec![(Some(Lane::Review), RECALLED_MAX)];
        if self.drops_first(None, cx) {
            due.push((None, 1));
        }
        if self.may_lend(cx) {
            for (lane, room) in self.takers_with_room() {
                due.push((Some(lane), room.clamp(RECALLED_MIN, RECALLED_MAX)));
            }
        }
        let mut recalled = Vec::new();
        let queue = self.queue_mut();
        let first = queue.ranking.as_ref().and_then(Ranking::first_rank);
        if let Some(sorting) = &mut queue.sorting {
            for (lane, count_max) in due {
                // The earlier entries of the ranking are offered first, so that the recalled ones do not pile up there.
                if first
                    .is_none_or(|(priority, position)| sorting.aside.has_earlier(lane, position, priority.0))
                {
                    recalled.extend(sorting.aside.take_first(lane, count_max));
                }
            }
        }
        for position in recalled {
            self.dispatcher.replay(position, None);
        }
    }

    /// Returns the takers that could get a message now, each with the number that it could get.
    fn takers_with_room(&self) -> Vec<(Lane, usize)> {
        let queue = self.queue();
        let mut takers = Vec::new();
        if self.has_open_pull() {
            takers.push((Lane::Pulls, 1));
        }
        for member in self.dispatcher.pool().members.as_slice() {
            if member.available() && queue.active.is_none_or(|active| active == member.id) {
                takers
                    .push((Lane::Consumer(member.id), usize::try_from(member.permits).unwrap_or(usize::MAX)));
            }
        }
        takers
    }

    pub(super) fn groups_of(&mut self, entry: &Entry) -> EntryGroups {
        let queue = self.queue_mut();
        let Some((groups_of, sorting)) = queue.options.groups_of.zip(queue.sorting.as_mut()) else {
            return EntryGroups(None);
        };
        sorting.last_opened.take_if(|(position, _)| *position != entry.position);
        let (_, groups) =
            sorting.last_opened.get_or_insert_with(|| (entry.position, groups_of(entry).into()));
        EntryGroups(Some(Arc::clone(groups)))
    }

    /// Returns the priority at which an entry waits without overtaking a message of its groups, or being overtaken by one.
    pub(super) fn priority_in_groups(
        &mut self,
        position: Position,
        own_priority: u8,
        groups: &EntryGroups,
        cx: &Context<'_>,
    ) -> u8 {
        let queue = self.queue_mut();
        let (Some(groups), Some(ranking), Some(sorting)) = (&groups.0, &queue.ranking, &mut queue.sorting)
        else {
            return own_priority;
        };
        if queue.options.priority_max == 0 {
            return own_priority;
        }
        if queue.stage != Stage::Ranking {
            return ranking.priority_of(position).unwrap_or(own_priority);
        }
        let groups_max = if queue.charge.is_scarce() { GUARANTEED_RANKED_GROUPS } else { RANKED_GROUPS_MAX };
        let Sorting { aside, ranks, .. } = &mut **sorting;
        let is_waiting = |priority, range: RangeInclusive<Position>| {
            ranking.has_any(priority, range.clone()) || aside.has_any(priority, range)
        };
        let priority =
            ranks.rank(groups.iter().flatten().copied(), position, own_priority, groups_max, is_waiting);
        if priority.is_none() {
            queue.has_conflicting_ranks = true;
            queue.wake_by(cx.now);
        }
        priority.unwrap_or(own_priority)
    }

    /// Returns the takers that may have a message, or `None` if the queue is not sorted.
    pub(super) fn audience_of(
        &self,
        message: MessageId,
        priority: u8,
        group: Option<u32>,
        verdict: Option<&Verdict>,
    ) -> Option<Audience> {
        let sorting = self.queue().sorting.as_ref()?;
        let mut lanes = vec![Lane::Pulls];
        if let Some((selection, verdict)) = self.selection.as_deref().zip(verdict) {
            let own_bit = message.ack_set();
            for class in (0..selection.classes()).filter(|class| verdict.is_wanted_by(*class, &own_bit)) {
                lanes.extend(selection.consumers_of(class).iter().copied().map(Lane::Consumer));
            }
        } else {
            lanes.extend(
                self.dispatcher.pool().members.as_slice().iter().map(|member| Lane::Consumer(member.id)),
            );
        }
        match group.map_or(GroupOwner::Nobody, |group| sorting.groups.owner(group)) {
            GroupOwner::Nobody => lanes.sort_unstable(),
            // A message that its group's owner does not select waits until the group is free.
            GroupOwner::Consumer(owner) if !lanes.contains(&Lane::Consumer(owner)) => {
                lanes = vec![Lane::BlockedGroups]
            }
            GroupOwner::Consumer(owner) => lanes = vec![Lane::Consumer(owner)],
            GroupOwner::Absent => lanes = vec![Lane::BlockedGroups],
        }
        Some(Audience { lanes, group, position: message.position, priority })
    }

    /// Gives a message's group to the consumer that has just got it. A pull blocks the group until it settles the message.
    pub(super) fn note_group(
        &mut self,
        audience: Option<&Audience>,
        consumer: Option<ConsumerId>,
        message: MessageId,
    ) {
        if let Some(group) = audience.and_then(|audience| audience.group) {
            self.note_lease_in(group, consumer, message);
        }
    }

    /// Blocks the groups of an entry's messages that clients have brought from an earlier queue, or that wait for a retry.
    pub(super) fn note_held_messages(&mut self, position: Position, groups: &EntryGroups) {
        if groups.0.is_none() {
            return;
        }

        let pending = &self.dispatcher.pool().pending;
        let whole = pending.holder(position.into()).map(|_| MessageId::from(position));
        for message in Vec::from_iter(whole.into_iter().chain(pending.parts_of(position))) {
            let Some(group) = groups.of(message) else { continue };
            self.note_lease_in(group, None, message);
            // The group may have a consumer already, if the holder was cut off and has returned.
            if self.dispatcher.pool().pending.holder(message).is_some_and(is_lease_holder)
                && let Some(sorting) = &mut self.queue_mut().sorting
            {
                sorting.groups.pause(group, message);
            }
        }
    }

    /// Pauses the groups of an entry that an open transaction has acknowledged, because an abort would return its messages.
    pub(in crate::subscription) fn note_pending_acknowledgement(&mut self, entry: &Entry) {
        if self.mode.is_plain() || !is_in_transaction(&self.cursor, entry.position.into()) {
            return;
        }
        let EntryGroups(Some(groups)) = self.groups_of(entry) else { return };
        if let Some(sorting) = &mut self.queue_mut().sorting {
            for group in groups.iter().flatten() {
                sorting.groups.pause(*group, entry.position.into());
            }
        }
    }

    fn note_lease_in(&mut self, group: u32, consumer: Option<ConsumerId>, message: MessageId) {
        let pending = &self.dispatcher.pool().pending;
        if let Some(sorting) = self.mode.queue_mut().and_then(|queue| queue.sorting.as_mut()) {
            let is_held = |lent| pending.holder(lent).is_some() || is_in_transaction(&self.cursor, lent);
            sorting.groups.note_lease(group, consumer, message, is_held);
        }
    }

    /// Returns whether the first message should make way for later ones.
    pub(super) fn makes_way(&mut self, audience: Option<&Audience>, cx: &Context<'_>) -> bool {
        let Some(position) = audience.map(|audience| audience.position).filter(|_| self.may_lend(cx)) else {
            return false;
        };
        let takers = self.takers_with_room();
        // A taker that is admitted needs the whole batch, and would recall it at once.
        if takers.is_empty() || takers.iter().any(|(lane, _)| self.queue().admits(audience, *lane)) {
            return false;
        }
        // An entry that was read before has had its memory already.
        let is_new = position >= self.read_position;
        let queue = self.queue_mut();
        if is_new && queue.amount_aside().messages >= GUARANTEED_MESSAGES && queue.charge.is_exhausted() {
            queue.wake_by(cx.now + super::offering::MEMORY_CHECK_INTERVAL);
            return false;
        }
        true
    }
}
