//! Decides what becomes of the first message of a queue: it is delivered, expires, is dropped or stays.

use std::time::Duration;

use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::entry;

use super::prefetch::{OVERTIME_MS, Reservation};
use super::sorting::Audience;
use super::{Exit, LEASE_BYTES, Opening, PullTerms, Stage, Traits, count_parts, has_part};
use crate::delivery::{Runs, after};
use crate::dispatch::{ConsumerId, Lane, MessageId, Part, Ranking};
use crate::policies::default_dead_letter_topic;
use crate::subscription::dead_letter::{Target, Verdict};
use crate::subscription::dispatching::Outcome;
use crate::subscription::mode::Mode;
use crate::subscription::state::Subscription;
use crate::subscription::{Context, filter};

/// Time for which a new message may take to reach a consumer that is waiting already, although its time to live is 0 or the
/// queue is over its limit.
const IMMEDIATE_MS: u64 = 250;
/// Number of dead letters that may wait for a target that refuses them, before the queue waits too.
const WAITING_LETTERS_MAX: usize = 200_000;
/// Number of messages that a queue's clients may hold although its tenant's memory for queues is exhausted.
const GUARANTEED_LEASES: u32 = 64;
pub(in crate::subscription) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Taker {
    Pull,
    Consumer(ConsumerId),
}

/// The outcome of offering one message.
#[derive(PartialEq, Eq)]
enum Placement {
    /// The message was delivered, or has left the queue.
    Taken,
    /// The message stays the first one.
    Stays,
    /// The message waits for other takers than those that have room.
    Aside,
}

impl Subscription {
    pub(in crate::subscription) fn dispatch_queue(&mut self, cx: &Context<'_>, runs: &mut Runs) {
        self.skip_markers(cx);
        let is_opening = self.is_opening(cx);
        self.choose_active();
        self.end_overdue_leases(cx);
        if self.queue().has_conflicting_ranks {
            self.restart_ranking(cx);
        }
        self.prepare_sorting(cx);
        let queue = self.queue_mut();
        if !is_opening && std::mem::take(&mut queue.succession.is_resuming) {
            queue.succession.resumed_ms = cx.now_ms;
        }
        queue.has_seen_head = false;
        queue.lacks_room = false;
        queue.wakes_at = None;
        loop {
            self.pull_due(cx);
            if !is_opening {
                self.recall(cx);
            }
            let has_left = self.move_leaving(cx);
            let has_moved = self.rank(cx, runs) && !is_opening && self.deliver_first(cx, runs);
            if !has_left && !has_moved && (is_opening || !self.sweep(cx)) {
                break;
            }
        }
        self.scan_for_takers(cx);
        let leases = self.dispatcher.pool().unacked as usize
            + self.dispatcher.attempts().len()
            + self.queue().leaving.len();
        let queue = self.queue_mut();
        let ranking_bytes = queue.ranking.as_ref().map_or(0, Ranking::memory_bytes);
        let sorting_bytes = queue.sorting.as_ref().map_or(0, |sorting| sorting.memory_bytes());
        let sweep_bytes = queue.sweep.as_ref().map_or(0, |sweep| sweep.memory_bytes());
        queue.charge.set(LEASE_BYTES * leases + ranking_bytes + sorting_bytes + sweep_bytes);
        self.close_gaps(cx);
        self.answer(is_opening, cx);
        self.wake_for_next_deadline(cx);
        self.wake_for_review(cx);
    }

    /// Returns whether this is a queue without consumers that has finished its work. It has read its first message only to
    /// learn when that expires, and may not need the entry again for days.
    pub(in crate::subscription) fn is_unattended_queue(&self) -> bool {
        let Mode::Queue(queue) = &self.mode else { return false };
        let is_preparing = self
            .preparation
            .as_ref()
            .is_some_and(|preparation| preparation.is_running() || preparation.draft.is_some());
        self.consumers.is_empty() && queue.has_seen_head && queue.leaving.is_empty() && !is_preparing
    }

    /// Acknowledges the new markers and aborted entries of transactions, which would otherwise count as messages.
    fn skip_markers(&mut self, cx: &Context<'_>) {
        let Some(first) = cx.topic.cache.first_position().filter(|_| cx.topic.transactions.is_some()) else {
            return;
        };
        let mut next = self.queue().cleared_before.map_or(first, |cleared| cleared.max(first));
        while let Some(entry) =
            cx.topic.cache.at_or_after(next).filter(|entry| cx.topic.is_readable(entry.position))
        {
            if entry.summary.marker_type.is_some() || cx.topic.is_aborted(entry.position) {
                self.ack_entry(entry.position, cx);
            }
            next = after(entry.position);
        }
        self.queue_mut().cleared_before = Some(next);
    }

    /// Returns whether the queue still waits for the clients of its previous owner, or for the write of its cursor.
    fn is_opening(&mut self, cx: &Context<'_>) -> bool {
        let durable = self.durability.as_ref().map_or(0, |durability| durability.durable_version());
        let queue = self.queue_mut();
        if cx.now >= queue.succession.awaited_until {
            queue.succession.awaited.clear();
        }
        if let Opening::Writing { version, until } = queue.opening {
            if durable < version && cx.now < until {
                return true;
            }
            queue.opening = Opening::Done;
        }
        !queue.succession.awaited.is_empty()
    }

    /// Makes the consumer that came first the active one, if the queue needs one or some consumers claim it.
    fn choose_active(&mut self) {
        let queue = self.queue();
        if queue.active.is_some() {
            return;
        }
        let first = if queue.options.has_single_active_consumer {
            self.consumers.keys().min()
        } else {
            queue.claimants.first()
        };
        let Some(&active) = first else { return };
        let others = Vec::from_iter(self.dispatcher.pool().members.as_slice().iter().map(|member| member.id));
        let queue = self.queue_mut();
        queue.active = Some(active);
        // The other consumers give up their groups.
        for id in others.into_iter().filter(|id| *id != active) {
            queue.remove_taker(id);
        }
    }

    fn move_leaving(&mut self, cx: &Context<'_>) -> bool {
        if self.queue().leaving_order.is_empty() || self.dead_letters.is_full() {
            return false;
        }
        let count_max = self.dispatcher.pool().limits.replay_batch;
        let queue = self.queue_mut();
        let is_leaving =
            |position: Position| queue.leaving.range(MessageId::all_of(position)).next().is_some();
        while queue.leaving_order.pop_front_if(|first| !is_leaving(*first)).is_some() {}
        let mut positions = Vec::new();
        for &position in queue.leaving_order.iter().take(count_max) {
            if is_leaving(position) && !positions.contains(&position) {
                positions.push(position);
            }
        }
        queue.stage = Stage::Leaving;
        self.dispatch_replay(&positions, cx)
    }

    /// Ranks the returned and the new entries, if the queue has a ranking. Returns false while a delivery must wait for that.
    fn rank(&mut self, cx: &Context<'_>, runs: &mut Runs) -> bool {
        if self.queue().ranking.is_none() {
            return true;
        }
        self.queue_mut().stage = Stage::Ranking;
        while self.dispatcher.replay_len() > 0 {
            let pool = self.dispatcher.pool();
            if !self.dispatch_replay(&pool.replay.first(pool.limits.replay_batch), cx) {
                return false;
            }
            self.pull_due(cx);
        }
        self.dispatch_new(cx, runs);
        let queue = self.queue();
        if queue.has_conflicting_ranks {
            return false;
        }
        queue.options.priority_max == 0 || self.has_read_all(cx) || Some(self.read_position) > queue.inherited
    }

    fn deliver_first(&mut self, cx: &Context<'_>, runs: &mut Runs) -> bool {
        self.queue_mut().stage = Stage::Delivering;
        if self.queue().has_seen_head {
            return false;
        }
        let pool = self.dispatcher.pool();
        let first = match &self.queue().ranking {
            Some(ranking) => ranking.first(pool.limits.replay_batch),
            None => pool.replay.first(pool.limits.replay_batch),
        };
        if !first.is_empty() {
            return self.dispatch_replay(&first, cx);
        }
        self.queue().ranking.is_none() && self.dispatch_new(cx, runs)
    }

    /// Takes an entry that dispatch has dealt with out of the set from which it was read.
    pub(in crate::subscription) fn on_replayed(&mut self, position: Position) {
        let Mode::Queue(queue) = &mut self.mode else { return };
        match (queue.stage, &mut queue.ranking) {
            (Stage::Leaving, _) => {
                while let Some((&message, _)) = queue.leaving.range(MessageId::all_of(position)).next() {
                    queue.leaving.remove(&message);
                }
            }
            (Stage::Delivering, Some(ranking)) => _ = ranking.remove(position),
            _ => _ = self.dispatcher.withdraw(position),
        }
    }

    /// Handles an entry that is due, unacknowledged and in Pulsar's format.
    pub(in crate::subscription) fn offer_to_queue(
        &mut self,
        entry: &Entry,
        verdict: Option<&filter::Verdict>,
        cx: &Context<'_>,
    ) -> Outcome {
        let position = entry.position;
        if self.queue().stage == Stage::Leaving {
            while let Some((&message, &exit)) = self.queue().leaving.range(MessageId::all_of(position)).next()
            {
                if self.target_of(exit, cx).is_none() {
                    // The target was removed while the message waited for it.
                    self.cancel_exit(message);
                } else if !self.leave(entry, message, exit, cx) {
                    return Outcome::Refused;
                }
                self.queue_mut().leaving.remove(&message);
            }
            return Outcome::Handled;
        }
        if let Some(sorting) = &mut self.queue_mut().sorting {
            sorting.waiting.aside.remove(position);
        }
        let groups = self.groups_of(entry);
        self.note_held_messages(position, &groups);

        let mut traits = (self.queue().options.describe)(entry);
        if let Some(sweep) = &mut self.queue_mut().sweep {
            sweep.note(entry, traits);
        }
        if self.is_taken(position.into()) {
            return Outcome::Handled;
        }
        traits.priority = traits.priority.min(self.queue().options.priority_max);
        let size = entry.summary.num_messages;
        let is_batch = entry.summary.is_batch && size > 1 && !entry.summary.is_encrypted;
        if is_batch && self.read_compacted && self.skip_compacted_parts(entry, cx) {
            return Outcome::Handled;
        }
        let parts = if is_batch { self.ready_parts(position, size) } else { Vec::new() };
        let mut left = if is_batch { count_parts(&parts) } else { 1 };
        traits.priority = self.priority_in_groups(position, traits.priority, &groups, cx);
        if self.queue().stage == Stage::Ranking {
            self.set_rank(entry, traits, left);
            return Outcome::Handled;
        }
        if is_batch {
            self.queue_mut().split.insert(position, size);
        }
        let indexes = if is_batch { 0..size } else { 0..1 };
        let mut lanes = Vec::new();
        for index in indexes.filter(|index| !is_batch || has_part(&parts, *index)) {
            let message = MessageId { position, part: is_batch.then_some(Part { index, size }) };
            let audience = self.audience_of(message, traits.priority, groups.of(message), verdict);
            match self.offer_message(entry, message, traits, audience.as_ref(), cx) {
                Placement::Stays => return Outcome::Refused,
                Placement::Aside => {
                    self.queue_mut().note_aside(audience.as_ref());
                    lanes.extend(audience.into_iter().flat_map(|audience| audience.lanes));
                    lanes.sort_unstable();
                    lanes.dedup();
                }
                Placement::Taken if !is_batch || self.is_taken(position.into()) => return Outcome::Handled,
                Placement::Taken => {
                    left -= 1;
                    self.set_rank(entry, traits, left);
                }
            }
        }
        if !lanes.is_empty() {
            let bytes = self.ready_bytes(entry, left);
            let queue = self.queue_mut();
            let sorting = queue.sorting.as_mut().expect("only a sorted queue sets messages aside");
            sorting.waiting.aside.insert(position, traits.priority, left, bytes, &lanes);
            sorting.waiting.note_correlations(position, verdict, &queue.charge);
            if lanes.contains(&Lane::Anyone) {
                self.wake_watchers();
            }
        }
        Outcome::Handled
    }

    /// Records how many messages of an entry are ready, if the queue has a ranking.
    fn set_rank(&mut self, entry: &Entry, traits: Traits, ready: u32) {
        let bytes = self.ready_bytes(entry, ready);
        if let Some(ranking) = &mut self.queue_mut().ranking {
            ranking.insert(entry.position, traits.priority, ready, bytes);
        }
    }

    /// Returns the share of an entry's size for its ready messages, or 0 unless the queue has a limit in bytes.
    fn ready_bytes(&self, entry: &Entry, ready: u32) -> u32 {
        if self.queue().options.limit.bytes.is_none() {
            return 0;
        }
        let payload_bytes = entry::split(&entry.bytes).map_or(0, |parts| parts.payload.len() as u64);
        let all = payload_bytes.max(entry.summary.uncompressed_size.into());
        (all * u64::from(ready) / u64::from(entry.summary.num_messages.max(1))) as u32
    }

    /// Returns whether the first message must leave unless a consumer takes it, because the queue is over its limit.
    pub(super) fn drops_first(&self, reservation: Option<Reservation>, cx: &Context<'_>) -> bool {
        let queue = self.queue();
        let Some(ranking) = queue.ranking.as_ref().filter(|_| queue.options.drops_head) else { return false };
        let ready = ranking.amount() + queue.amount_aside();
        let unreserved = reservation.map_or(ready, |reserved| reserved.rest_of(ready));
        queue.options.limit.is_exceeded_by(unreserved) && cx.topic.env.policies_validity.holds_at(cx.now)
    }

    fn offer_message(
        &mut self,
        entry: &Entry,
        message: MessageId,
        traits: Traits,
        audience: Option<&Audience>,
        cx: &Context<'_>,
    ) -> Placement {
        self.end_pull_before_last_attempt(message, cx);
        self.check_room_for_pulls(entry, cx);
        let mut taker = self.next_taker(message, audience, cx);
        while let Some(Taker::Consumer(id)) = taker
            && self.stop_if_without_room(id, entry.bytes.len(), cx)
        {
            taker = self.next_taker(message, audience, cx);
        }
        let has_consumer = matches!(taker, Some(Taker::Consumer(_)));
        if !has_consumer {
            self.review_reservation(cx);
        }
        let is_served = has_consumer || self.queue().reservation.is_some();
        if !is_served && cx.now_ms >= self.queue().succession.consumers_expected_until_ms {
            self.queue_mut().unserved_ms = cx.now_ms;
        }
        // A policy may have set the queue's TTL and its length, so they remove nothing while it may have changed.
        let has_limits = cx.topic.env.policies_validity.holds_at(cx.now);
        if !has_limits {
            self.queue_mut().wake_by(cx.now + crate::validity::RETRY_DELAY);
        }
        let queue = self.queue();
        let due_ms = cx
            .topic
            .stored_ms_of(entry)
            .max(entry.summary.deliver_at_time.unwrap_or(0).max(0).unsigned_abs());
        let before_restore_ms = cx.topic.restored_ms.saturating_sub(due_ms);
        let queue_ttl_ms = self.queue_ttl_ms(entry.position).map(|ms| ms.saturating_add(before_restore_ms));
        let ttl_ms = traits.ttl_ms.into_iter().chain(queue_ttl_ms).min();
        let is_new = self.dispatcher.attempts().returns_of(message).is_new();
        let reservation = queue.reservation.filter(|_| is_new);
        let is_over_limit = !has_consumer && self.drops_first(reservation, cx);
        // The oldest message is dropped, and one that was set aside must be recalled for that.
        let spares_head = is_over_limit && queue.has_earlier_aside(audience);
        let overflows = is_over_limit && !spares_head;
        let has_room = !has_consumer && (overflows || ttl_ms == Some(0)) && self.room_in_prefetches() > 0;
        let is_awaited = (taker.is_some() || has_room) && is_new;
        let offered_ms = queue.succession.resumed_ms.clamp(due_ms, due_ms.saturating_add(OVERTIME_MS));
        let awaited_until_ms = if is_awaited { offered_ms.min(cx.now_ms) + IMMEDIATE_MS } else { 0 };
        // A delay in the broker or a move does not expire a message for which consumers have had room all along.
        let kept_until_ms = if ttl_ms != Some(0) || !is_new || due_ms <= queue.unserved_ms {
            0
        } else if is_served {
            due_ms.saturating_add(OVERTIME_MS)
        } else {
            queue.succession.consumers_expected_until_ms
        };
        let expires_ms = ttl_ms.map(|ttl_ms| {
            let at_ms =
                if ttl_ms == 0 { due_ms.max(awaited_until_ms) } else { due_ms.saturating_add(ttl_ms) };
            reservation.map_or(at_ms, |reserved| reserved.extend(at_ms)).max(kept_until_ms)
        });
        let dropped_ms =
            overflows.then_some(if has_room && due_ms <= cx.now_ms { awaited_until_ms } else { 0 });
        let has_expired = expires_ms.is_some_and(|at_ms| at_ms <= cx.now_ms);
        if has_expired && !has_limits && ttl_ms != traits.ttl_ms {
            // The message can be neither delivered nor removed until the queue's TTL is known.
            self.queue_mut().has_seen_head = true;
            return Placement::Stays;
        }
        let exit = if has_expired {
            Exit::Expired
        } else if let Some(exit) = self.overdue_exit(entry.position) {
            exit
        } else if self.is_exhausted(message, cx) {
            Exit::Exhausted
        } else if dropped_ms.is_some_and(|at_ms| at_ms <= cx.now_ms) {
            Exit::Dropped
        } else if let Some(taker) = taker {
            self.hand_out(entry, message, taker, audience, cx);
            let queue = self.queue_mut();
            if traits.closes_group && message.part.is_none() {
                queue.close_group(audience);
            }
            queue.reservation = queue.reservation.and_then(Reservation::after_delivery);
            return Placement::Taken;
        } else if spares_head || (!overflows && self.makes_way(audience, cx)) {
            self.queue_mut().note_expiry_aside(expires_ms);
            return Placement::Aside;
        } else {
            if let Some(at_ms) = expires_ms.into_iter().chain(dropped_ms).min() {
                self.queue_mut().wake_by(cx.now + Duration::from_millis(at_ms - cx.now_ms));
            }
            self.queue_mut().has_seen_head = true;
            self.queue_mut().lasting_head =
                (ttl_ms.is_none() && message.part.is_none()).then_some(entry.position);
            if !self.queue().watchers.is_empty() && self.may_lend(cx) {
                self.wake_watchers();
            }
            return Placement::Stays;
        };
        if self.leave(entry, message, exit, cx) {
            return Placement::Taken;
        }
        if exit == Exit::Exhausted && !self.is_exhausted(message, cx) {
            return self.offer_message(entry, message, traits, audience, cx);
        }
        let is_stuck = self.dead_letters.is_full() && self.dead_letters.is_failing();
        // The message waits aside, so that those behind it are still delivered.
        if is_stuck && self.queue().leaving.len() < WAITING_LETTERS_MAX && !self.queue().charge.is_exhausted()
        {
            self.make_leave(message, exit, cx);
            return Placement::Taken;
        }
        self.queue_mut().has_seen_head = is_stuck;
        Placement::Stays
    }

    /// Returns whether the limits on rates, on unacknowledged messages and on memory allow another lease.
    pub(super) fn may_lend(&mut self, cx: &Context<'_>) -> bool {
        let pool = self.dispatcher.pool();
        if pool.blocked || self.allowance.is_spent() || self.queue().lacks_room {
            return false;
        }
        if pool.unacked >= GUARANTEED_LEASES && self.queue().charge.is_exhausted() {
            self.queue_mut().wake_by(cx.now + MEMORY_CHECK_INTERVAL);
            return false;
        }
        true
    }

    fn next_taker(
        &mut self,
        message: MessageId,
        audience: Option<&Audience>,
        cx: &Context<'_>,
    ) -> Option<Taker> {
        if !self.may_lend(cx) {
            return None;
        }
        if self.has_open_pull() && self.queue().admits(audience, Taker::Pull) {
            return Some(Taker::Pull);
        }
        let pool = self.dispatcher.pool();
        let queue = self.queue();
        let is_eligible = |id| {
            queue.active.is_none_or(|active| active == id)
                && queue.admits(audience, Taker::Consumer(id))
                && (message.part.is_none() || self.takes_parts(id) || !self.has_taken_parts(message.position))
        };
        pool.members.next_in_line(is_eligible, |id| queue.group_load(audience, id)).map(Taker::Consumer)
    }

    /// Returns whether a consumer is the protocol's own. Any other may acknowledge a whole batch for one of its messages.
    fn takes_parts(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(|consumer| self.queue().is_own(consumer.key))
    }

    fn has_taken_parts(&self, position: Position) -> bool {
        self.dispatcher.pool().pending.parts_of(position).next().is_some()
            || self.queue().leaving.range(MessageId::all_of(position)).next().is_some()
            || self.dead_letters.messages_of(position).next().is_some()
    }

    fn hand_out(
        &mut self,
        entry: &Entry,
        mut message: MessageId,
        taker: Taker,
        audience: Option<&Audience>,
        cx: &Context<'_>,
    ) {
        let Taker::Consumer(id) = taker else {
            self.note_group(audience, None, message);
            return self.hand_to_pull(entry, message, cx);
        };
        let mut ack_set = message.ack_set();
        let mut messages = 1;
        if let Some(part) = message.part.take_if(|_| !self.takes_parts(id)) {
            ack_set = self.ready_parts(entry.position, part.size);
            messages = count_parts(&ack_set);
        }
        self.note_group(audience, Some(id), message);
        let turn = self.next_turn();
        let pool = self.dispatcher.pool_mut();
        pool.lend(id, message, messages);
        pool.members.get_mut(id).expect("the consumer was chosen among the members").turn = turn;
        self.send(id, entry, self.dispatcher.attempts().returns_of(message), ack_set, messages, cx);
    }

    /// Returns where a message goes that leaves for this reason, or `None` if it is discarded.
    pub(super) fn target_of(&self, exit: Exit, cx: &Context<'_>) -> Option<Target> {
        let options = &self.queue().options;
        if options.dead_letters.is_some() {
            return Some(Target::Protocol(exit));
        }
        let of_policy = cx.topic.policies.dead_letters.of(&cx.topic.name, &self.name);
        let default =
            || default_dead_letter_topic(&cx.topic.name, &self.name).filter(|_| options.keeps_exhausted);
        match (exit, of_policy) {
            (Exit::Expired | Exit::Dropped, _) => None,
            (_, Some((_, topic))) if default().as_ref() == Some(&topic) => Some(Target::DefaultTopic(topic)),
            (_, Some((_, topic))) => Some(Target::Topic(topic)),
            (Exit::Poisoned, None) => options.poisoned_letters.as_ref().map(|_| Target::Protocol(exit)),
            (Exit::Exhausted, None) => default().map(Target::DefaultTopic),
            (Exit::Rejected, None) => None,
        }
    }

    /// Discards a message, or begins to store its dead letter. Returns false if that must wait.
    fn leave(&mut self, entry: &Entry, message: MessageId, exit: Exit, cx: &Context<'_>) -> bool {
        if let Some(target) = self.target_of(exit, cx) {
            let reason = match exit {
                Exit::Rejected | Exit::Poisoned => "rejected by a consumer".to_owned(),
                _ => format!("given back {} times", self.dispatcher.attempts().of(message)),
            };
            if self.dead_letters.is_full() {
                return false;
            }
            match self.begin_dead_letter(entry, message, &message.ack_set(), target, &reason, cx) {
                Verdict::DeadLettered if matches!(exit, Exit::Rejected | Exit::Poisoned) => {
                    self.dead_letters.mark_rejected(message)
                }
                Verdict::DeadLettered => {}
                Verdict::Waits => return false,
                Verdict::Deliver => {
                    self.cancel_exit(message);
                    return self.queue().stage == Stage::Leaving;
                }
            }
        } else {
            self.ack_message(message, cx);
        }
        if exit == Exit::Expired {
            self.counters.expired.add(1, entry.bytes.len());
            self.counters.last_expire_ms = cx.now_ms;
        }
        true
    }

    /// Puts a message that cannot get its dead letter back into the queue, with new attempts.
    fn cancel_exit(&mut self, message: MessageId) {
        self.dispatcher.attempts_mut().set(message, 0);
        self.queue_mut().leaving.remove(&message);
        self.dispatcher.replay(message.position, None);
    }

    /// Replies to the pulls that have a message, and to the other requests if the queue has nothing left to do.
    fn answer(&mut self, is_opening: bool, cx: &Context<'_>) {
        if self.queue().leaving.is_empty() && self.dead_letters.len() == 0 {
            for reply in self.queue_mut().awaiting_dead_letters.drain(..) {
                let _ = reply.send(());
            }
        }
        let queue = self.queue();
        if queue.pulled.is_empty() && queue.pulls.is_empty() && queue.waiting.is_empty() {
            return;
        }
        let is_ranked = queue.ranking.is_none() || self.has_read_all(cx);
        let is_empty = self.has_read_all(cx)
            && queue.ranking.as_ref().is_none_or(|ranking| ranking.amount().messages == 0);
        let is_settled = !is_opening && is_ranked && (is_empty || queue.has_seen_head);
        let is_throttled = !is_empty && (self.allowance.is_spent() || queue.lacks_room) && !self.is_paused();
        // A client that pulls with a deadline watches the queue instead of waiting for the rate limit.
        let keeps_waiting =
            |terms: &PullTerms| !is_settled || (is_throttled && terms.invisible_for.is_none());
        self.answer_pulls(keeps_waiting, cx);
        self.queue_mut().waiting.retain(|reply| !reply.is_closed());
        if is_settled && !self.queue().is_scanning() && !self.queue().waiting.is_empty() {
            let status = self.status(cx);
            for reply in self.queue_mut().waiting.drain(..) {
                let _ = reply.send(status);
            }
        }
    }
}
