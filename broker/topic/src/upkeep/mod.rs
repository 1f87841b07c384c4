//! Runs a topic's timed maintenance: trims old ledgers, expires messages, enforces backlog quotas and deletes
//! unused subscriptions and topics.
//!
//! A timer runs only for work that can become due, so an empty topic without policies has none.

mod age;
mod by_age;
mod cleaning;
mod expiry;
mod inactivity;
mod measure;
mod quota;
mod review;

use std::time::Duration;

use magnetar_broker_log::managed_ledger::MarkDelete;
use magnetar_broker_log::trouble::Trouble;
use magnetar_proto::ids::{LedgerId, Position};

pub(super) use age::{Ages, millis};
use cleaning::Cleaning;
pub(super) use cleaning::Reviewed;
pub(super) use expiry::Looked;
use inactivity::Inactivity;
pub(super) use inactivity::with_time_to_return;
pub(super) use measure::measure;
use quota::Breach;

use super::base::Base;
use super::compaction::Compaction;
use super::error::TopicError;
use super::opening::Purpose;
use super::publishing::{Deduplication, Publishing};
use super::subscription::Subscriptions;

/// Minimum interval between timer-driven ledger trims. A trim that failed, for example because a bookie was
/// unavailable, is retried after this time.
const TIDY_EVERY: Duration = Duration::from_secs(20);

/// Minimum interval between checks of the backlog size against its quota.
const QUOTA_EVERY: Duration = Duration::from_secs(1);

/// Minimum interval between checks of the uncompacted bytes against the compaction threshold.
const COMPACTION_EVERY: Duration = Duration::from_secs(10);

/// Grace period after a load in which readers can reconnect from a failed broker. Readers have no durable
/// cursor, so the ledgers found at the load are not trimmed during this time.
pub const READERS_BACK: Duration = Duration::from_secs(15);

/// Age, relative to the newest closed ledger, beyond which ledgers are trimmed even during the readers' grace
/// period. Otherwise a topic that is reloaded more often than [`READERS_BACK`] would keep all its ledgers.
const RELOADED_FOR: Duration = Duration::from_secs(10 * 60);

static UNSAVED: Trouble = Trouble::new("save idempotent producers before their ledgers are deleted");

/// The state of a topic that has no maintenance in progress or due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AtRest {
    /// Storage time of the oldest entry that some subscription has not acknowledged, in ms since 1970. It is
    /// known only if the topic has a message TTL or a backlog age quota.
    pub oldest_ms: Option<u64>,
}

/// Borrowed references to the parts of a topic that upkeep maintains.
pub(super) struct Rooms<'a> {
    pub(super) base: &'a mut Base,
    pub(super) publishing: &'a mut Publishing,
    pub(super) subscriptions: &'a mut Subscriptions,
    pub(super) compaction: Option<&'a Compaction>,
}

impl Rooms<'_> {
    /// Returns the lowest durable mark-delete position of all cursors that prevent trimming, or `None` if
    /// there is none.
    pub(super) fn slowest_durable(&self) -> Option<MarkDelete> {
        let deduplication = self.publishing.deduplication().map(Deduplication::durable_mark_delete);
        // The whole log is also kept if the policies require compaction and its cursor could not be created
        // yet.
        let wanted = || self.base.policies.compacts().then(|| self.base.log.ledgers().earliest());
        let compaction = self.compaction.map(Compaction::durable_mark_delete).or_else(wanted);
        self.subscriptions.slowest_durable().into_iter().chain(deduplication).chain(compaction).min()
    }

    pub(super) fn is_used(&self) -> bool {
        self.publishing.is_used() || self.subscriptions.is_used() || self.base.index_readers() > 0
    }
}

/// The schedule and state of a topic's timed maintenance.
#[derive(Default)]
pub(super) struct Upkeep {
    /// Whether the time of the next trim must be recomputed.
    plan_due: bool,
    tidied_at: Option<Duration>,
    tidy_at: Option<Duration>,
    /// Time of the next backlog age check. `looking` is true while a check is in progress.
    look_at: Option<Duration>,
    looking: bool,
    /// Position and publish time (in ms since 1970) of the oldest entry that some durable subscription has
    /// not acknowledged.
    oldest: Option<(Position, u64)>,
    /// Whether entries or acknowledgements have arrived since the last backlog quota check.
    quota_due: bool,
    quota_checked_at: Option<Duration>,
    breach: Option<Breach>,
    /// Position up to which the log must be deleted regardless of retention.
    truncate: Option<Position>,
    /// Whether entries have arrived since the last check of the compaction threshold.
    compaction_due: bool,
    compaction_checked_at: Option<Duration>,
    /// End of the grace period for reconnecting readers; see [`READERS_BACK`].
    readers_back_at: Duration,
    /// The newest ledger that existed when the topic was loaded.
    found: Option<LedgerId>,
    inactivity: Inactivity,
    cleaning: Cleaning,
    /// Earliest time of the next trim, set after the idempotent producers could not be saved.
    trim_not_before: Option<Duration>,
}

impl Upkeep {
    /// Creates the maintenance state for a topic that is being loaded.
    pub(super) fn new(base: &Base, purpose: Purpose) -> Self {
        let is_visit = purpose == Purpose::Tidy;
        let pause = if is_visit { Duration::ZERO } else { READERS_BACK };
        Upkeep {
            readers_back_at: base.now() + pause,
            found: base.log.stored().ok().and_then(|ml| ml.ledgers().iter().last().map(|(id, _)| id)),
            inactivity: Inactivity::new(base, is_visit),
            ..Upkeep::default()
        }
    }

    pub(super) fn deadline(&self, base: &Base, subscriptions: &Subscriptions) -> Option<Duration> {
        let look = self.look_at.filter(|_| !self.looking);
        let inactivity = self.inactivity_deadline(base.now(), base, subscriptions);
        let all = [
            self.tidy_at,
            look,
            self.quota_at(),
            self.compaction_at(),
            inactivity,
            self.cleaning.deadline(),
            self.trim_not_before,
        ];
        all.into_iter().flatten().min()
    }

    /// Reschedules all maintenance after the topic's policies have changed.
    pub(super) fn on_policies(&mut self, base: &Base) {
        self.look_at = base.policies.shortest_age().map(|_| base.now());
        (self.quota_due, self.quota_checked_at) = (true, None);
        (self.compaction_due, self.compaction_checked_at) = (base.policies.compacts(), None);
        self.cleaning.on_policies(base);
    }

    /// Restarts the retention review after the topic was indexed, because the expired entries must be found
    /// again with their indexes.
    pub(super) fn on_indexed(&mut self, base: &Base) {
        self.cleaning.on_policies(base);
    }

    /// Schedules the maintenance that new entries require: ledger rollover, expiry, retention and compaction.
    pub(super) fn on_entries(&mut self, base: &Base) {
        self.plan_due |= self.tidy_at.is_none();
        self.compaction_due |= base.policies.compaction_threshold.is_some();
        self.plan_look(base);
        self.cleaning.on_entries(base);
    }

    /// Records that a producer or consumer has connected, even if it disconnects before the next check.
    pub(super) fn note_use(&mut self) {
        self.inactivity.note_use();
    }

    /// Requests the deletion of the log up to `last`, regardless of retention.
    pub(super) fn truncate(&mut self, last: Position) {
        self.truncate = self.truncate.max(Some(last));
    }

    /// Returns the error with which producers are rejected while a backlog quota is exceeded.
    pub(super) fn breach(&self) -> Option<TopicError> {
        self.breach.map(Breach::error)
    }

    fn compaction_at(&self) -> Option<Duration> {
        let next = self.compaction_checked_at.map_or(Duration::ZERO, |at| at + COMPACTION_EVERY);
        self.compaction_due.then_some(next)
    }

    /// Returns whether the compaction threshold is due for a check, and if so records that the check happens
    /// now.
    pub(super) fn takes_compaction(&mut self, now: Duration) -> bool {
        let is_due = self.compaction_at().is_some_and(|at| at <= now);
        if is_due {
            (self.compaction_due, self.compaction_checked_at) = (false, Some(now));
        }
        is_due
    }

    /// Schedules another check of the compaction threshold after a compaction failed or could not start.
    pub(super) fn retry_compaction(&mut self, base: &Base) {
        self.compaction_due = base.policies.compacts();
    }

    fn quota_at(&self) -> Option<Duration> {
        let next = self.quota_checked_at.map_or(Duration::ZERO, |at| at + QUOTA_EVERY);
        self.quota_due.then_some(next)
    }

    /// Starts the trims and backlog age checks whose time has come.
    pub(super) fn on_timer(&mut self, rooms: &mut Rooms<'_>) {
        let now = rooms.base.now();
        if self.tidy_at.is_some_and(|at| at <= now) {
            self.tidied_at = Some(now);
            rooms.base.due.trim = true;
        }
        rooms.base.due.trim |= self.trim_not_before.take_if(|at| *at <= now).is_some();
        if self.look_at.is_some_and(|at| at <= now) {
            self.look(rooms);
        }
    }

    /// Returns the topic's idle state, or `None` while maintenance is in progress or due.
    pub(super) fn at_rest(&self, rooms: &Rooms<'_>) -> Option<AtRest> {
        let Ok(ml) = rooms.base.log.stored() else { return Some(AtRest::default()) };
        let now = rooms.base.now();
        let is_looking = self.looking || self.look_at.is_some_and(|at| at <= now);
        let is_due = rooms.base.due.trim || self.quota_due || self.compaction_due || self.truncate.is_some();
        let is_compacting = rooms.compaction.is_some_and(Compaction::is_running);
        let is_expiring = self.next_expiry(now, rooms.base, rooms.subscriptions).is_some_and(|at| at <= now);
        let is_busy = is_expiring
            || is_looking
            || is_due
            || is_compacting
            || self.cleaning.is_busy(now)
            || !ml.is_at_rest();
        let is_at_rest = !is_busy && rooms.subscriptions.is_settled();
        is_at_rest.then(|| AtRest { oldest_ms: self.oldest.map(|(_, since)| since) })
    }

    /// Does the maintenance that the last batch of events requested. The call is cheap when nothing changed.
    pub(super) async fn settle(&mut self, rooms: &mut Rooms<'_>) {
        if std::mem::take(&mut rooms.base.due.look) {
            self.look_soon(rooms.base);
        }
        if std::mem::take(&mut rooms.base.due.release) {
            release_cache(rooms);
            self.quota_due |= rooms.base.policies.storage_quota.is_some();
        }
        if std::mem::take(&mut rooms.base.due.trim) && self.prepare_trim(rooms).await {
            self.trim(rooms);
        }
        self.plan(rooms);
        self.keep_active(rooms).await;
    }

    fn plan(&mut self, rooms: &mut Rooms<'_>) {
        let now = rooms.base.now();
        if self.quota_at().is_some_and(|at| at <= now) {
            (self.quota_due, self.quota_checked_at) = (false, Some(now));
            self.check_storage_quota(rooms);
        }
        if std::mem::take(&mut self.plan_due)
            && let Ok(ml) = rooms.base.log.stored()
        {
            let earliest = self.tidied_at.map_or(Duration::ZERO, |at| at + TIDY_EVERY);
            let due = ml.tidy_deadline(rooms.slowest_durable(), self.is_read_by_all(rooms));
            let due = due.map(|due| due.max(earliest));
            let back = Some(self.readers_back_at).filter(|_| self.waits_for_readers(rooms.base));
            self.tidy_at = due.into_iter().chain(back).min();
        }
    }

    /// Returns whether readers may still reconnect for ledgers that existed when the topic was loaded.
    pub(super) fn waits_for_readers(&self, base: &Base) -> bool {
        let first = base.log.ledgers().iter().next().map(|(id, _)| id);
        base.now() < self.readers_back_at && first.is_some_and(|first| Some(first) <= self.found)
    }

    /// Returns whether the durable cursors alone decide if the last ledger is needed. This is false if a
    /// reader may still need it, or if the topic has no durable subscription, so that unconsumed entries stay
    /// for a future consumer.
    pub(super) fn is_read_by_all(&self, rooms: &Rooms<'_>) -> bool {
        !self.waits_for_readers(rooms.base)
            && rooms.base.index_readers() == 0
            && rooms.subscriptions.are_marks_all(rooms.base.log.ledgers())
    }

    /// Saves the idempotent producers before their ledgers are trimmed. Returns whether the trim may proceed.
    async fn prepare_trim(&mut self, rooms: &mut Rooms<'_>) -> bool {
        let Some(ml) = rooms.base.index.as_ref().and(rooms.base.log.stored().ok()) else { return true };
        let truncated = self.truncate.map(|last| last.ledger_id);
        let Some(leaving) = ml.last_trimmable(rooms.slowest_durable()).max(truncated) else { return true };
        if self.trim_not_before.is_none()
            && let Err(error) = Box::pin(rooms.base.save_producers(leaving)).await
        {
            UNSAVED.failed(rooms.base.now(), &rooms.base.name, &error);
            self.trim_not_before = Some(rooms.base.now() + TIDY_EVERY);
        }
        // A truncation that an operator requested proceeds even if the producers could not be saved.
        let may_trim = self.trim_not_before.is_none() || truncated.is_some();
        if !may_trim {
            self.tidy_at = None;
        }
        may_trim
    }

    /// Deletes the ledgers that are not needed, including the current ledger if it is old or idle.
    fn trim(&mut self, rooms: &mut Rooms<'_>) {
        let (slowest, is_read_by_all) = (rooms.slowest_durable(), self.is_read_by_all(rooms));
        let waits = self.waits_for_readers(rooms.base) && rooms.base.log.ledgers().expired().is_none();
        let Ok(ml) = rooms.base.log.stored_mut() else { return };
        match self.truncate {
            Some(up_to) => {
                ml.trim_up_to(slowest, up_to);
                let first = ml.ledgers().iter().next().map(|(id, _)| id);
                if first.is_none_or(|first| first > up_to.ledger_id) {
                    self.truncate = None;
                }
            }
            None if waits => _ = ml.trim_older(slowest, RELOADED_FOR),
            None => {
                match slowest.filter(|_| is_read_by_all) {
                    Some(slowest) => ml.trim_all(slowest),
                    None => ml.trim(slowest),
                };
            }
        }
        self.plan_due = true;
    }
}

/// Evicts the entries that all connected consumers have acknowledged from the tail cache.
fn release_cache(rooms: &mut Rooms<'_>) {
    rooms.subscriptions.release_runs();
    // Readers by index never acknowledge, so the cache is kept for them.
    if rooms.base.index_readers() > 0 {
        return;
    }
    let position = match rooms.subscriptions.acknowledged_by_present() {
        Some(mark) => mark.position(),
        None => rooms.base.readable_up_to(),
    };
    if let Some(position) = position {
        rooms.base.cache.release(position);
    }
}
