//! Sends entries from the tail cache or from bookies to consumers that have permits.

use std::sync::Arc;

use magnetar_broker_message::{Entry, Format, jms};
use magnetar_proto_base::ids::Position;

use super::dead_letter::Verdict;
use super::mode::Mode;
use super::preparing::Prepared;
use super::state::{DELAYED_REPLAY_MAX, Subscription, tag};
use super::{Context, Exit, Subscriptions};
use crate::client::{Addressee, Delivery};
use crate::delivery::{ReadAhead, RunRequest, Runs, Source, after, expired_before_ms};
use crate::dispatch::{ConsumerId, EntryInfo, Offer, Returns, Routing, STICKY_RANGE, Want};
use crate::rates::{Allowance, Throttle};
use crate::request::SubscriptionType;
use crate::{compaction, replication};

/// The result of trying to dispatch one entry.
#[derive(PartialEq, Eq)]
pub(super) enum Outcome {
    /// The entry was sent, held back, delayed or acknowledged, so dispatch can move on.
    Handled,
    /// No consumer can receive the entry now, or it is still being converted or filtered.
    Refused,
}

/// The result of trying to dispatch an entry that was read before.
#[derive(PartialEq, Eq)]
pub(super) enum Replayed {
    Handled,
    Refused,
    /// The entry is not in memory.
    Missing,
}

impl Subscriptions {
    pub(crate) fn is_dispatch_due(&self) -> bool {
        self.by_name.active().any(|subscription| subscription.due)
    }

    /// Dispatches for every subscription that is due, and drops the cached runs that all subscriptions have
    /// passed.
    pub(crate) fn dispatch_due(&mut self, cx: &Context<'_>) {
        if !self.is_dispatch_due() {
            return;
        }
        if self.throttle.is_limited() {
            // Subscriptions take turns, including throttled ones. Otherwise the first by name, or the
            // busiest, would use up the topic's whole rate.
            let takes_part = |s: &&mut Subscription| s.due || s.resumes_at.is_some();
            let mut due: Vec<_> = self.by_name.active_mut().filter(takes_part).collect();
            let next = due.partition_point(|s| self.served_last.as_ref().is_some_and(|last| s.name <= *last));
            due.rotate_left(next);
            for subscription in due {
                let before = subscription.counters.out.messages;
                subscription.dispatch(cx, &mut self.runs, &mut self.throttle);
                subscription.counters.meter_deliveries();
                if subscription.counters.out.messages > before {
                    self.served_last = Some(subscription.name.clone());
                }
            }
        } else {
            for subscription in self.by_name.active_mut().filter(|s| s.due) {
                subscription.dispatch(cx, &mut self.runs, &mut self.throttle);
                subscription.counters.meter_deliveries();
            }
        }
        self.by_name.park_blocked(cx);
        self.release_runs();
    }

    pub(crate) fn release_runs(&mut self) {
        self.runs.release(self.by_name.slowest().streamed);
    }
}

impl Subscription {
    /// Returns the TTL cutoff for this subscription in ms since 1970, or 0 if nothing expires. Only a durable
    /// subscription's backlog expires. After a seek, older entries get a full TTL from the time of the seek.
    fn expired_before_ms(&self, cx: &Context<'_>) -> u64 {
        let ttl = cx.topic.policies.message_ttl.filter(|_| self.durability.is_some());
        let before = ttl.map_or(0, |ttl| expired_before_ms(ttl, cx.now_ms));
        if before < self.set_at_ms { 0 } else { before }
    }

    /// Returns whether the entry at `position`, whose own timestamp is `time_ms`, has exceeded the last known TTL.
    pub(super) fn has_expired(&self, position: Position, time_ms: u64, cx: &Context<'_>) -> bool {
        let before = self.expired_before_ms(cx);
        if before == 0 {
            return false;
        }
        let span = cx.topic.ages.span(cx.ledgers(), position, cx.now_ms);
        span.if_plausible(time_ms).unwrap_or(span.latest()) < before
    }

    /// Sends as many entries as the consumers' permits and the dispatch rate limits of the subscription and
    /// the topic allow.
    fn dispatch(&mut self, cx: &Context<'_>, runs: &mut Runs, shared: &mut Throttle) {
        self.maintain_active_role(cx);
        self.due = false;
        self.resumes_at = None;
        self.expiry_retry_at = None;
        self.skip_cut_off(cx);
        self.account_for_keys(cx);
        let is_paused = self.is_paused();
        // A paused queue still expires, ranks and counts its messages.
        if !self.is_used() || (is_paused && self.mode.is_plain()) {
            self.preparation = None;
            self.is_blocked = true;
            self.release_large_entries();
            return;
        }
        if let Some(preparation) = &mut self.preparation {
            preparation.collect();
        }
        let sent_before = self.counters.rated();
        self.allowance =
            if is_paused { Allowance::NONE } else { self.throttle.allows(cx.now).and(shared.allows(cx.now)) };
        match self.mode {
            Mode::Plain if self.dispatcher.key_shared().is_some() => self.dispatch_keyed(cx, runs),
            Mode::Plain => self.dispatch_plain(cx, runs),
            Mode::Queue(_) => self.dispatch_queue(cx, runs),
        }
        self.dispatcher.end_turn();
        self.reads.release(self.read_position);
        self.release_large_entries();
        if self.is_unattended_queue() {
            self.reads.clear_if_over_budget();
        }
        if let Some(preparation) = &mut self.preparation {
            preparation.release();
        }
        if !is_paused && (self.throttle.is_limited() || shared.is_limited()) {
            let sent = self.counters.rated();
            let messages = sent.0 - sent_before.0;
            let bytes = sent.1 - sent_before.1;
            self.throttle.spend(messages, bytes, cx.now);
            shared.spend(messages, bytes, cx.now);
            let opens_at = self.throttle.opens_at().max(shared.opens_at());
            self.resumes_at = Some(opens_at).filter(|_| self.allowance.is_spent());
        }
        if !cx.topic.log.keeps_entries() {
            self.drop_rest(cx);
        }
        self.account_for_keys(cx);
        if cx.topic.terminated && self.backlog(cx.ledgers()) == 0 {
            for consumer in self.consumers.values_mut() {
                consumer.send_end_of_topic();
            }
        }
    }

    fn dispatch_plain(&mut self, cx: &Context<'_>, runs: &mut Runs) {
        while !self.allowance.is_spent() {
            self.unpark(cx);
            self.pull_due(cx);
            let progress = match self.dispatcher.want() {
                Want::Nothing => {
                    // A subscription of a non-persistent topic is never parked, because each undeliverable
                    // entry must be dropped for it.
                    self.is_blocked = cx.topic.log.is_stored();
                    false
                }
                Want::Replay(positions) => self.dispatch_replay(&positions, cx),
                Want::New => self.dispatch_unread(cx, runs),
            };
            if !progress {
                break;
            }
        }
    }

    /// Works like [`Self::dispatch_new`], and reports the deliveries to the topic.
    pub(super) fn dispatch_unread(&mut self, cx: &Context<'_>, runs: &mut Runs) -> bool {
        let first = self.read_position;
        let before = self.counters.out.messages;
        let progress = self.dispatch_new(cx, runs);
        if self.counters.out.messages > before {
            cx.topic.note_delivery(first, self.counters.out.messages - before, cx.now_ms);
        }
        progress
    }

    /// Returns whether a rate limit stops the dispatch. A queue goes on, because it also expires and ranks its messages.
    fn is_throttled(&self) -> bool {
        self.allowance.is_spent() && self.mode.is_plain()
    }

    /// Drops the entries of a non-persistent topic that no consumer could receive.
    fn drop_rest(&mut self, cx: &Context<'_>) {
        let Some(last) = cx.topic.readable_up_to() else { return };
        let first = if self.dispatcher.tracks_entries() {
            // Delivered entries are already acknowledged, so every unacknowledged entry counts as dropped.
            self.first_position(cx.ledgers())
        } else {
            self.read_position
        };
        for entry in cx.topic.cache.run_from(first).filter(|entry| !self.cursor.is_acked(entry.position)) {
            self.counters.dropped.add(u64::from(entry.summary.num_messages), entry.bytes.len());
        }
        self.skip_through(last, cx.ledgers());
        self.due = false;
    }

    /// Moves due delayed entries to the dispatcher. It moves a limited number at a time, because millions may
    /// become due together. Returns whether due entries remain, which new entries of their keys must not overtake. The
    /// timer brings them as soon as the replay set has room.
    pub(super) fn pull_due(&mut self, cx: &Context<'_>) -> bool {
        let mut moved = 0;
        while moved < DELAYED_REPLAY_MAX && self.dispatcher.replay_len() < DELAYED_REPLAY_MAX {
            let Some((position, tag)) = self.delayed.pop_due(cx.now_ms) else { break };
            if !self.cursor.is_acked(position) {
                self.dispatcher.replay(position, tag);
                moved += 1;
            }
        }
        self.delayed.next_due().is_some_and(|at| at <= cx.now_ms as i64)
    }

    pub(super) fn dispatch_replay(&mut self, positions: &[Position], cx: &Context<'_>) -> bool {
        let Some(source) = &cx.source else { return false };
        let mut progress = false;
        for (n, &position) in positions.iter().enumerate() {
            if self.is_throttled() {
                return progress;
            }
            match self.replay_entry(position, cx) {
                Replayed::Handled => progress = true,
                Replayed::Refused => return progress,
                Replayed::Missing => {
                    // Stop and read the missing entry first. A later entry could have the same key and must not
                    // overtake it.
                    let missing = |p: &&Position| cx.topic.cache.get(**p).is_none();
                    let mut wanted = Vec::from_iter(
                        positions[n..].iter().filter(missing).copied().filter(|later| *later >= position),
                    );
                    wanted.sort_unstable();
                    match self.compacted_part(cx).filter(|compacted| position <= compacted.up_to) {
                        Some(compacted) => {
                            wanted.retain(|later| *later <= compacted.up_to);
                            self.reads.read_replay(wanted, &compacted);
                        }
                        None => self.reads.read_replay(wanted, source),
                    }
                    return progress;
                }
            }
        }
        progress
    }

    pub(super) fn replay_entry(&mut self, position: Position, cx: &Context<'_>) -> Replayed {
        if self.cursor.is_acked(position) {
            self.forget_entry(position, cx);
            return Replayed::Handled;
        }
        let found = cx.topic.cache.get(position).or_else(|| self.reads.replayed(position)).cloned();
        let Some(entry) = found.or_else(|| self.entry_being_cut(position).cloned()) else {
            return Replayed::Missing;
        };
        if self.dispatch_entry(&entry, cx) == Outcome::Refused {
            // Several sets of entries may be replayed, whose reads would otherwise displace each other without end.
            if self.preparation.as_ref().is_some_and(|preparation| preparation.is_running()) {
                self.reads.pin(position);
            }
            return Replayed::Refused;
        }
        self.reads.forget(position);
        self.on_replayed(position);
        Replayed::Handled
    }

    /// Dispatches entries from the read position on. Returns true if it made progress, so that the dispatcher
    /// should be queried again.
    pub(super) fn dispatch_new(&mut self, cx: &Context<'_>, runs: &mut Runs) -> bool {
        let mut progress = false;
        while !self.is_throttled() {
            if let Some(source) = self.compacted_part(cx).filter(|source| self.read_position <= source.up_to)
            {
                if !self.offer_compacted(&source, cx) {
                    return progress;
                }
                progress = true;
                continue;
            }
            if let Some(compacted) = cx.compacted.as_ref().filter(|c| self.reads_from(c)) {
                if self.dispatch_compacted(compacted, cx) {
                    progress = true
                } else {
                    return progress;
                }
                continue;
            }
            if let Some(last) = cx.ledgers().expired().filter(|last| self.read_position <= *last) {
                self.skip_expired(last, cx);
                continue;
            }
            let Some(source) = cx.source.as_ref().filter(|source| self.read_position <= source.up_to) else {
                return progress;
            };
            // The cursor forgets its acknowledgements in a deleted ledger, whose entries may still be in a buffer.
            if cx.is_in_hole(self.read_position) {
                self.read_position = cx.ledgers().valid_from(self.read_position);
                continue;
            }
            if self.cursor.is_acked(self.read_position) {
                self.read_position = self.cursor.skip_acked(self.read_position);
                continue;
            }
            if let Some(last) = cx.topic.aborted().and_then(|aborted| aborted.run_end(self.read_position)) {
                self.skip_aborted(last, cx);
                continue;
            }
            if self.keeps_known_head(cx) {
                return progress;
            }
            if self.stream(source.up_to, cx, runs) {
                progress = true;
                continue;
            }
            // The read position may precede the cache with no entry in between, for example in a topic that
            // was empty.
            let cached = |position| cx.topic.cache.at_or_after(position);
            let entry = match cached(self.read_position)
                .or_else(|| cached(cx.ledgers().valid_from(self.read_position)))
            {
                Some(entry) => entry.clone(),
                None => match self.reads.ahead(self.read_position, source) {
                    ReadAhead::Entry(entry) => entry,
                    ReadAhead::Wait => return progress,
                    ReadAhead::NothingUpTo(last) => {
                        self.read_position = after(last);
                        continue;
                    }
                },
            };
            if cx.is_in_hole(entry.position) {
                self.read_position = entry.position;
                continue;
            }
            if entry.position > source.up_to || self.dispatch_entry(&entry, cx) == Outcome::Refused {
                return progress;
            }
            self.note_passed(entry.position);
            self.read_position = after(entry.position);
            progress = true;
        }
        progress
    }

    /// Sends a run of consecutive entries to the active consumer in one delivery. Returns false if the next
    /// entry needs individual handling, because it may be partly acknowledged, redelivered, expired or
    /// filtered, or the subscription type is shared.
    fn stream(&mut self, up_to: Position, cx: &Context<'_>, runs: &mut Runs) -> bool {
        let from = self.read_position;
        let is_filtered = self.filters(cx).is_some() || !self.key_shared.ranges.is_empty();
        if self.read_compacted || is_filtered || self.dead_letters.len() > 0 {
            return false;
        }
        let next_aborted = cx.topic.aborted().and_then(|aborted| aborted.next_in_ledger(from));
        let up_to =
            next_aborted.and_then(|next| cx.ledgers().previous(next)).map_or(up_to, |last| last.min(up_to));
        let expired_before_ms = self.expired_before_ms(cx);
        let Some((id, permits)) = self.dispatcher.stream_from(from) else { return false };
        let permits = permits.min(self.allowance.messages);
        let Some(consumer) = self.consumers.get_mut(&id) else { return false };
        if !self.cursor.is_untouched_from(from) {
            return false;
        }
        let client = Arc::clone(&consumer.client);
        let Some(taker) = client.runs() else { return false };
        // Check before sending as well as after. Otherwise each of a full connection's many consumers would
        // send one more run before it noticed.
        if !client.takes_more() {
            self.dispatcher.set_writable(id, false);
            return false;
        }
        let form = taker.form();
        let consumer_id = consumer.key.consumer_id;
        let to = Addressee { form, consumer_id, epoch: consumer.epoch, partition: cx.topic.partition };
        let wanted = RunRequest { from, to, permits, expired_before_ms };
        let Some(run) = runs.at(&wanted, &cx.topic.cache, taker) else { return false };
        let is_old = run.oldest_ms < expired_before_ms;
        let Some(piece) = run.piece(from, permits, up_to).filter(|_| !is_old) else {
            return false;
        };
        consumer.delivered(&piece, cx.now_ms);
        taker.deliver_run(&piece.encoded, piece.entries);
        if cx.topic.is_traced() {
            let sent = cx.topic.cache.run_from(from).take_while(|entry| entry.position <= piece.last);
            for entry in sent {
                cx.topic.trace_delivery(entry, Some(&self.name));
            }
        }
        self.dispatcher.streamed(piece.messages, piece.last);
        if !client.takes_more() {
            self.dispatcher.set_writable(id, false);
        }
        self.counters.out.add(piece.messages, piece.bytes);
        self.allowance.spend(piece.messages, piece.bytes as u64);
        self.counters.last_consumed_ms = cx.now_ms;
        self.read_position = after(piece.last);
        true
    }

    /// Acknowledges the aborted entries from the read position through `last`, without reading them.
    fn skip_aborted(&mut self, last: Position, cx: &Context<'_>) {
        self.cursor.pass_over(self.read_position, after(last), cx.ledgers());
        self.read_position = after(last);
        if let Some(durability) = &mut self.durability {
            durability.changed(None, cx.now);
        }
    }

    fn reads_from(&self, compacted: &Source<'_>) -> bool {
        self.read_compacted && self.mode.is_plain() && self.read_position <= compacted.up_to
    }

    /// Dispatches the next entry of the compacted ledger. Returns false if no progress is possible now.
    fn dispatch_compacted(&mut self, compacted: &Source<'_>, cx: &Context<'_>) -> bool {
        let (end, entry) = match self.reads.ahead(self.read_position, compacted) {
            ReadAhead::Wait => return false,
            ReadAhead::NothingUpTo(last) => (after(last), None),
            ReadAhead::Entry(entry) => (entry.position, Some(entry)),
        };
        self.skip_compacted_out(end, cx);
        let Some(entry) = entry else {
            self.read_position = end;
            return true;
        };
        let is_due = !self.cursor.is_acked(entry.position);
        if self.dispatch_entry(&entry, cx) == Outcome::Refused {
            return false;
        }
        self.has_sent_compacted_only |= is_due && cx.ledgers().is_before_all(entry.position.ledger_id);
        self.read_position = after(entry.position);
        true
    }

    /// Moves the subscription past the entries that retention has removed. Only readers and cursors that were
    /// moved back can be before them.
    fn skip_expired(&mut self, last: Position, cx: &Context<'_>) {
        if self.read_compacted {
            if self.mode.is_plain() {
                self.skip_compacted_out(after(last), cx);
            }
            self.read_position = after(last);
        } else {
            self.skip_through(last, cx.ledgers());
        }
        if let Some(durability) = &mut self.durability {
            durability.changed(None, cx.now);
        }
    }

    /// Acknowledges the positions from the read position up to `end`. Compaction has removed their entries,
    /// so no consumer will ever acknowledge them.
    fn skip_compacted_out(&mut self, end: Position, cx: &Context<'_>) {
        if cx.ledgers().is_before_all(end.ledger_id) {
            return;
        }
        if !self.has_sent_compacted_only {
            self.cursor.wait_before_all(false, cx.ledgers());
        }
        if !cx.ledgers().is_before_all(self.cursor.mark_delete().ledger_id) {
            self.cursor.pass_over(self.read_position, end, cx.ledgers());
        }
    }

    pub(super) fn dispatch_entry(&mut self, entry: &Entry, cx: &Context<'_>) -> Outcome {
        let position = entry.position;
        if self.cursor.is_acked(position) {
            return Outcome::Handled;
        }
        let is_wanted = |kind| replication::MARKERS.contains(&kind) && replication::is_replicator(&self.name);
        if entry.summary.marker_type.is_some_and(|kind| !is_wanted(kind)) || cx.topic.is_aborted(position) {
            self.ack_entry(position, cx);
            return Outcome::Handled;
        }
        if jms::addressee_of(entry).is_some_and(|name| *name != *self.name) {
            self.ack_entry(position, cx);
            return Outcome::Handled;
        }
        // The entry is redelivered only if the transaction that has acknowledged it aborts.
        if self.cursor.pending().cumulative().is_some_and(|(_, ack)| position <= ack.position) {
            return Outcome::Refused;
        }
        if !self.read_compacted && self.has_expired(entry.position, entry.time_ms(), cx) {
            // The TTL may have changed, so the entry can be neither removed nor delivered until the policies are current.
            let has_policies = cx.topic.env.policies_validity.holds_at(cx.now);
            if has_policies && !self.remove_through_queue(position, Exit::Expired, cx.now_ms) {
                self.counters.expired.add(u64::from(entry.summary.num_messages), entry.bytes.len());
                self.counters.last_expire_ms = cx.now_ms;
                if self.durability.is_some() {
                    cx.topic.count_unread("ttl", entry.summary.num_messages.into());
                }
                self.ack_entry(position, cx);
                return Outcome::Handled;
            }
            // An entry that becomes a dead letter also waits until its queue is attached.
            if !has_policies || self.mode.is_plain() {
                self.expiry_retry_at = Some(cx.now + crate::validity::RETRY_DELAY);
                return Outcome::Refused;
            }
        }
        if !self.is_of_wanted_keys(entry) {
            // A reader acknowledges entries outside its hash ranges. A durable subscription leaves them for
            // its next consumer.
            if self.durability.is_none() {
                self.ack_entry(position, cx);
            }
            return Outcome::Handled;
        }
        let is_converted = entry.format == Format::Kafka;
        let Some(Prepared { entry, verdict }) = self.prepare(entry, cx) else { return Outcome::Refused };
        let entry = &*entry;
        match verdict.as_ref().map(|verdict| verdict.is_rejected) {
            Some(true) => {
                self.counters.rejected += u64::from(entry.summary.num_messages);
                self.ack_entry(position, cx);
                return Outcome::Handled;
            }
            Some(false) => self.counters.accepted += u64::from(entry.summary.num_messages),
            None => {}
        }
        if self.remove_expired_of_jms(entry, cx) {
            return Outcome::Handled;
        }
        let tag = self.tag_of(entry);
        if self.dispatcher.tracks_entries()
            && cx.topic.policies.delayed_delivery
            && let Some(at) = entry.summary.deliver_at_time
            && (at > cx.now_ms as i64
                || (position >= self.read_position && self.delayed.holds_back(at, cx.now_ms)))
        {
            if self.delayed.is_full() {
                return Outcome::Refused;
            }
            // Remove the entry from the replay set. It can be there if it was due before and the clock has
            // since been set back.
            self.dispatcher.acked(position);
            self.delayed.push(at, position, tag, cx.now_ms);
            return Outcome::Handled;
        }
        let mut ack_set = self.cursor.ack_set_of(position).unwrap_or_default();
        if self.read_compacted
            && let Some(left) = compaction::surviving_messages(&entry.bytes)
        {
            ack_set = intersect_ack_sets(ack_set, left);
            if ack_set.iter().all(|word| *word == 0) {
                self.ack_entry(position, cx);
                return Outcome::Handled;
            }
        }
        self.note_pending_acknowledgement(entry);
        match self.cursor.pending().deliverable(position, &ack_set, entry.summary.num_messages) {
            Some(left) if left.iter().all(|word| *word == 0) => {
                if self.dispatcher.tracks_entries() {
                    self.dispatcher.acked(position);
                    self.withheld.insert(position, tag);
                }
                return Outcome::Handled;
            }
            _ if self.mode.is_queue() => return self.offer_to_queue(entry, verdict.as_ref(), cx),
            // The entry cannot become a dead letter now, because an abort would need its pending messages again.
            Some(left) => ack_set = left,
            None => match self.check_dead_letter(entry, &ack_set, cx) {
                Verdict::Deliver => {}
                Verdict::DeadLettered => return Outcome::Handled,
                Verdict::Waits => return Outcome::Refused,
            },
        }
        if let Some(outcome) = self.offer_in_excerpts(entry, verdict.as_ref(), &ack_set, cx) {
            return outcome;
        }
        let messages = if ack_set.is_empty() {
            entry.summary.num_messages
        } else {
            ack_set.iter().map(|word| word.count_ones()).sum()
        };
        let last_chunk = entry.summary.chunk.as_ref().is_some_and(|chunk| chunk.id + 1 >= chunk.total);
        let info = EntryInfo { position, messages: messages.max(1), tag, last_chunk };
        match self.offer(&info, entry.bytes.len(), verdict.as_ref(), &ack_set, cx) {
            Offer::Refused => Outcome::Refused,
            Offer::Held => {
                self.note_held(entry, tag, cx);
                Outcome::Handled
            }
            Offer::Send { consumer, redelivery_count } => {
                let returns = Returns { failed: redelivery_count, interrupted: 0 };
                self.send(consumer, entry, returns, ack_set, info.messages, cx);
                if is_converted {
                    let expanded =
                        u64::from(entry.summary.uncompressed_size).saturating_sub(entry.bytes.len() as u64);
                    self.counters.expanded_bytes += expanded;
                    self.allowance.spend(0, expanded);
                }
                Outcome::Handled
            }
        }
    }

    pub(super) fn tag_of(&self, entry: &Entry) -> Option<u32> {
        tag(self.kind, self.key_shared.routing, &entry.summary)
    }

    /// Returns whether the entry's key hash is in the ranges that a reader or Exclusive consumer requested.
    /// No ranges means all keys.
    fn is_of_wanted_keys(&self, entry: &Entry) -> bool {
        let ranges = &self.key_shared.ranges;
        let hash = || {
            tag(SubscriptionType::KeyShared, Routing::Sticky, &entry.summary).map(|hash| hash % STICKY_RANGE)
        };
        let is_wanted = |hash| ranges.iter().any(|(start, end)| (*start..=*end).contains(&hash));
        ranges.is_empty() || hash().is_some_and(is_wanted)
    }

    pub(super) fn send(
        &mut self,
        id: ConsumerId,
        entry: &Entry,
        returns: Returns,
        ack_set: Vec<u64>,
        messages: u32,
        cx: &Context<'_>,
    ) {
        let mut delivery = self.prepare_delivery(entry, returns, ack_set, messages, cx);
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        delivery.consumer_id = consumer.key.consumer_id;
        delivery.epoch = match self.mode.queue() {
            Some(queue) if queue.is_own(consumer.key) => Some(queue.epoch()),
            _ => consumer.epoch.filter(|_| self.kind.is_single()),
        };
        consumer.deliver(delivery, messages, cx.now_ms);
        if !consumer.client.takes_more() {
            self.dispatcher.set_writable(id, false);
        }
        if !cx.topic.log.keeps_entries() {
            self.ack_entry(entry.position, cx);
        }
    }

    /// Counts an entry as delivered, and returns its delivery without a recipient.
    pub(super) fn prepare_delivery(
        &mut self,
        entry: &Entry,
        returns: Returns,
        ack_set: Vec<u64>,
        messages: u32,
        cx: &Context<'_>,
    ) -> Delivery {
        // A compacted ledger can outlive the log that it replaces, so its horizon bounds such reads instead.
        assert!(
            self.read_compacted || cx.topic.is_readable(entry.position),
            "an entry beyond the readable position must not be dispatched"
        );
        debug_assert!(!self.cursor.is_acked(entry.position), "an acknowledged entry must not be dispatched");
        cx.topic.trace_delivery(entry, Some(&self.name));
        // A queue sends a batch once for each of its messages, and only that message's share counts.
        let mut bytes = entry.bytes.len();
        if self.mode.is_queue() && !ack_set.is_empty() {
            bytes = bytes * messages as usize / entry.summary.num_messages.max(1) as usize;
        }
        self.counters.out.add(u64::from(messages), bytes);
        self.allowance.spend(u64::from(messages), bytes as u64);
        if !returns.is_new() {
            self.counters.redelivered.add(u64::from(messages), bytes);
        }
        self.counters.last_consumed_ms = cx.now_ms;
        Delivery {
            consumer_id: 0,
            position: entry.position,
            bytes: entry.bytes.clone(),
            partition: cx.topic.partition,
            redelivery_count: returns.failed,
            was_interrupted: returns.interrupted > 0,
            ack_set,
            epoch: None,
        }
    }
}

/// Returns the intersection of two bit sets of batch indexes. An empty `acks_left` means all indexes.
fn intersect_ack_sets(acks_left: Vec<u64>, left: Vec<u64>) -> Vec<u64> {
    if acks_left.is_empty() {
        left
    } else {
        left.iter().zip(acks_left).map(|(left, acks_left)| left & acks_left).collect()
    }
}
