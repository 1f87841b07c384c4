//! Removes the expired messages that wait behind the first one, in a queue whose messages expire anywhere.
//!
//! Each entry is examined once for a time to live: by dispatch, or else here while it is in the tail cache. The cursor
//! remembers how far that has got, so a backlog without expiring messages is not read for this after a move either.

use std::ops::RangeInclusive;
use std::time::Duration;

use magnetar_broker_message::{Entry, Format};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use tokio::sync::oneshot::error::TryRecvError;

use super::{Exit, Traits};
use crate::delivery::{Source, after};
use crate::dispatch::Expiries;
use crate::state::TopicState;
use crate::subscription::Context;
use crate::subscription::preparing::Job;
use crate::subscription::saved::QueueHistory;
use crate::subscription::state::Subscription;

/// Maximum size of one read. A queue has one in progress at a time.
const READ_BYTES: usize = 256 << 10;
/// Maximum number of cached entries that are examined in one step.
const CACHED_ENTRIES_MAX: usize = 1_000;
/// Number of messages that may wait for their dead letters before the search waits too.
const LEAVING_MAX: usize = 1_000;
/// Time after which an expired message that a client holds is checked again, because the client may return it.
const HELD_CHECK_INTERVAL_MS: u64 = 30_000;

pub(super) struct Sweep {
    expiries: Expiries,
    job: Option<Job<Scan>>,
}

/// The result of examining a range of the log. It keeps no payload.
struct Scan {
    range: RangeInclusive<Position>,
    bytes: usize,
    expiring: Vec<Expiring>,
}

struct Expiring {
    position: Position,
    expires_ms: u64,
    bytes: usize,
}

/// Returns the time at which an entry expires wherever it waits, in ms since 1970.
fn expires_ms(entry: &Entry, traits: Traits) -> Option<u64> {
    let summary = &entry.summary;
    let is_plain_message = summary.num_messages == 1 && summary.deliver_at_time.is_none();
    traits.ttl_ms.filter(|_| is_plain_message).map(|ttl_ms| entry.time_ms().saturating_add(ttl_ms))
}

impl Scan {
    /// Examines the first entries of a range. Without any, the whole range counts as examined.
    fn of<'a>(
        range: RangeInclusive<Position>,
        entries: impl Iterator<Item = &'a Entry>,
        describe: fn(&Entry) -> Traits,
    ) -> Scan {
        let (first, mut last) = range.into_inner();
        let mut all_bytes = 0;
        let mut expiring = Vec::new();
        for entry in entries {
            let bytes = entry.bytes.len();
            last = entry.position;
            all_bytes += bytes;
            if entry.format == Format::Pulsar
                && entry.summary.marker_type.is_none()
                && let Some(expires_ms) = expires_ms(entry, describe(entry))
            {
                expiring.push(Expiring { position: entry.position, expires_ms, bytes });
            }
        }
        Scan { range: first..=last, bytes: all_bytes, expiring }
    }
}

impl Sweep {
    pub(super) fn new(history: &QueueHistory, state: &TopicState) -> Sweep {
        let end = state.log.last_confirmed().map(after);
        let unseen_from = history.expiring_from.min(end).unwrap_or(Position::new(LedgerId(0), EntryId(0)));
        Sweep { expiries: Expiries::new(unseen_from), job: None }
    }

    /// Notes the time to live of an entry that dispatch has read.
    pub(super) fn note(&mut self, entry: &Entry, traits: Traits) {
        if let Some(at_ms) = expires_ms(entry, traits) {
            self.expiries.note(entry.position, at_ms);
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.expiries.memory_bytes() + if self.job.is_some() { READ_BYTES } else { 0 }
    }
}

impl Subscription {
    /// Goes on with the search for expired messages. Returns whether it has removed any.
    pub(super) fn sweep(&mut self, cx: &Context<'_>) -> bool {
        let Some(source) = &cx.source else { return false };
        let Some(mut sweep) = self.queue_mut().sweep.take() else { return false };
        sweep.expiries.forget_before(self.first_position(cx.ledgers()));
        sweep.expiries.skip_seen(self.read_position);
        let mut has_removed = false;
        while self.queue().leaving.len() < LEAVING_MAX
            && let Some(scan) = self.next_scan(&mut sweep, source, cx)
        {
            has_removed |= self.remove_expired(scan, &mut sweep.expiries, cx);
        }
        // The next queue must find the messages again whose dead letters are not stored yet.
        let leaving = [self.queue().leaving.keys().next().copied(), self.dead_letters.messages().next()];
        let positions = leaving.into_iter().flatten().map(|message| message.position);
        if let Some(history) = &mut self.history {
            history.expiring_from = Some(positions.fold(sweep.expiries.first_position(), Ord::min));
        }
        let queue = self.queue_mut();
        // The end of a read or of a dead letter's write causes the next dispatch by itself.
        let is_idle = sweep.job.is_none() && queue.leaving.len() < LEAVING_MAX;
        if let Some(at_ms) = sweep.expiries.next_round_ms().filter(|_| is_idle) {
            queue.wake_by(cx.now + Duration::from_millis(at_ms.saturating_sub(cx.now_ms)));
        }
        queue.sweep = Some(sweep);
        queue.has_seen_head &= !has_removed;
        has_removed
    }

    /// Returns the next range that was examined. Returns `None` if none is due, or if a job is reading it.
    fn next_scan(&self, sweep: &mut Sweep, source: &Source<'_>, cx: &Context<'_>) -> Option<Scan> {
        if let Some(job) = &mut sweep.job {
            let result = job.result.try_recv();
            if matches!(result, Err(TryRecvError::Empty)) {
                return None;
            }
            sweep.job = None;
            if let Ok(scan) = result {
                return Some(scan);
            }
        }
        let queue = self.queue();
        let describe = queue.options.describe;
        // A queue with a ranking reads all its entries anyway.
        let last_unseen = queue.ranking.is_none().then_some(source.up_to);
        let range =
            sweep.expiries.next_read(cx.now_ms, last_unseen, |position| self.cursor.is_acked(position))?;
        let first = cx.ledgers().valid_from(*range.start());
        let last = *range.end();
        if let Some(cached) = cx.topic.cache.at_or_after(first) {
            let entries = cx.topic.cache.run_from(cached.position).take_while(|entry| entry.position <= last);
            return Some(Scan::of(range, entries.take(CACHED_ENTRIES_MAX), describe));
        }
        let read = Source { topic: source.topic, compacted: None, up_to: last }.read(first, READ_BYTES);
        let scan = async move { read.await.map(|entries| Scan::of(range, entries.iter(), describe)) };
        sweep.job = Some(Job::spawn(&self.name, cx, scan));
        None
    }

    /// Lets the expired messages of a range leave, and notes the others. Returns whether any has left.
    fn remove_expired(&mut self, scan: Scan, expiries: &mut Expiries, cx: &Context<'_>) -> bool {
        let mut removed_bytes = 0;
        for Expiring { position, expires_ms, bytes } in scan.expiring {
            if self.cursor.is_acked(position) || cx.is_in_hole(position) || cx.topic.is_aborted(position) {
                continue;
            }
            if cx.now_ms < expires_ms {
                expiries.note(position, expires_ms);
            } else if self.is_ready(position.into(), cx) {
                self.expire_waiting(position, bytes, cx);
                removed_bytes += bytes;
            } else {
                expiries.note(position, cx.now_ms + HELD_CHECK_INTERVAL_MS);
            }
        }
        expiries.on_read(scan.range, scan.bytes - removed_bytes, cx.now_ms);
        removed_bytes > 0
    }

    fn expire_waiting(&mut self, position: Position, bytes: usize, cx: &Context<'_>) {
        // A message with a dead letter is counted when its write begins.
        if self.target_of(Exit::Expired, cx).is_none() {
            self.counters.expired.add(1, bytes);
            self.counters.last_expire_ms = cx.now_ms;
        }
        self.queue_mut().withdraw(position);
        self.make_leave(position.into(), Exit::Expired, cx);
    }
}
