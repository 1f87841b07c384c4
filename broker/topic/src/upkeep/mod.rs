//! What a topic does by the clock: ledgers grow old and are let go, messages expire, backlogs are held to their quotas, and what
//! is unused goes.
//!
//! No timer runs for what cannot become due: an empty topic without policies has none.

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

/// Ledgers are looked through no more often than this by the clock: what could not go now (a bookie is away) is tried
/// again then.
const TIDY_EVERY: Duration = Duration::from_secs(20);

/// The backlog's size is compared with its quota no more often than this.
const QUOTA_EVERY: Duration = Duration::from_secs(1);

/// What is not compacted is compared with its threshold no more often than this.
const COMPACTION_EVERY: Duration = Duration::from_secs(10);

/// Readers whose broker has gone come back within this time. What was there then is not let go before: they hold nothing back.
pub const READERS_BACK: Duration = Duration::from_secs(15);

/// Readers are not waited for with ledgers that are this much older than the newest closed one. A topic that is reloaded more often
/// than [`READERS_BACK`] would keep them all.
const RELOADED_FOR: Duration = Duration::from_secs(10 * 60);

static UNSAVED: Trouble = Trouble::new("save idempotent producers before their ledgers are deleted");

/// A topic that has nothing to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AtRest {
    /// Since when the oldest entry has been there that some subscription has not acknowledged, in ms since 1970. Known only
    /// where messages expire, or have a quota of age.
    pub oldest_ms: Option<u64>,
}

/// The rest of the topic, of which this room takes care.
pub(super) struct Rooms<'a> {
    pub(super) base: &'a mut Base,
    pub(super) publishing: &'a mut Publishing,
    pub(super) subscriptions: &'a mut Subscriptions,
    pub(super) compaction: Option<&'a Compaction>,
}

impl Rooms<'_> {
    /// The lowest durable mark-delete of whatever holds ledgers back; `None` if nothing does.
    pub(super) fn slowest_durable(&self) -> Option<MarkDelete> {
        let deduplication = self.publishing.deduplication().map(Deduplication::durable_mark_delete);
        // The log is also held while the cursor that the policies ask for could not be made yet.
        let wanted = || self.base.policies.compacts().then(|| self.base.log.ledgers().earliest());
        let compaction = self.compaction.map(Compaction::durable_mark_delete).or_else(wanted);
        self.subscriptions.slowest_durable().into_iter().chain(deduplication).chain(compaction).min()
    }

    pub(super) fn is_used(&self) -> bool {
        self.publishing.is_used() || self.subscriptions.is_used() || self.base.index_readers() > 0
    }
}

/// When what is due.
#[derive(Default)]
pub(super) struct Upkeep {
    /// Something changed that the times below depend on.
    plan_due: bool,
    tidied_at: Option<Duration>,
    tidy_at: Option<Duration>,
    /// When the age of the backlog is to be looked at, and the look under way.
    look_at: Option<Duration>,
    looking: bool,
    /// The oldest entry that some durable subscription has not acknowledged, and when it was published (ms since 1970).
    oldest: Option<(Position, u64)>,
    /// Entries or acknowledgements came since the last comparison.
    quota_due: bool,
    quota_checked_at: Option<Duration>,
    breach: Option<Breach>,
    /// Everything up to here is to go, whatever retention says.
    truncate: Option<Position>,
    /// Entries came since what is not compacted was compared with its threshold.
    compaction_due: bool,
    compaction_checked_at: Option<Duration>,
    /// See [`READERS_BACK`].
    readers_back_at: Duration,
    /// The last ledger that was there when the topic was loaded.
    found: Option<LedgerId>,
    inactivity: Inactivity,
    cleaning: Cleaning,
    /// No trim begins before this time, because the idempotent producers could not be saved.
    trim_not_before: Option<Duration>,
}

impl Upkeep {
    /// Of a topic that is loaded now.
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

    /// Acts on the topic's policies from now on.
    pub(super) fn on_policies(&mut self, base: &Base) {
        self.look_at = base.policies.shortest_age().map(|_| base.now());
        (self.quota_due, self.quota_checked_at) = (true, None);
        (self.compaction_due, self.compaction_checked_at) = (base.policies.compacts(), None);
        self.cleaning.on_policies(base);
    }

    /// The topic has got its index, so expired entries have to be found again with theirs.
    pub(super) fn on_indexed(&mut self, base: &Base) {
        self.cleaning.on_policies(base);
    }

    /// The topic is not empty any more: its ledger begins to grow old, and its entries do.
    pub(super) fn on_entries(&mut self, base: &Base) {
        self.plan_due |= self.tidy_at.is_none();
        self.compaction_due |= base.policies.compaction_threshold.is_some();
        self.plan_look(base);
        self.cleaning.on_entries(base);
    }

    /// A producer or consumer has come, and may leave at once.
    pub(super) fn note_use(&mut self) {
        self.inactivity.note_use();
    }

    /// Everything up to there is to go, whatever retention says.
    pub(super) fn truncate(&mut self, last: Position) {
        self.truncate = self.truncate.max(Some(last));
    }

    /// Why producers are refused, while a quota is exceeded.
    pub(super) fn breach(&self) -> Option<TopicError> {
        self.breach.map(Breach::error)
    }

    fn compaction_at(&self) -> Option<Duration> {
        let next = self.compaction_checked_at.map_or(Duration::ZERO, |at| at + COMPACTION_EVERY);
        self.compaction_due.then_some(next)
    }

    /// Whether what is not compacted is to be compared with its threshold now.
    pub(super) fn takes_compaction(&mut self, now: Duration) -> bool {
        let is_due = self.compaction_at().is_some_and(|at| at <= now);
        if is_due {
            (self.compaction_due, self.compaction_checked_at) = (false, Some(now));
        }
        is_due
    }

    /// A compaction did not come about.
    pub(super) fn retry_compaction(&mut self, base: &Base) {
        self.compaction_due = base.policies.compacts();
    }

    fn quota_at(&self) -> Option<Duration> {
        let next = self.quota_checked_at.map_or(Duration::ZERO, |at| at + QUOTA_EVERY);
        self.quota_due.then_some(next)
    }

    /// Does what is due by the clock.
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

    /// `None` while something is under way or due.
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

    /// Called after each batch of events; cheap when nothing changed.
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

    /// Readers may yet come back for what was there when the topic was loaded.
    pub(super) fn waits_for_readers(&self, base: &Base) -> bool {
        let first = base.log.ledgers().iter().next().map(|(id, _)| id);
        base.now() < self.readers_back_at && first.is_some_and(|first| Some(first) <= self.found)
    }

    /// Whether no subscription, and no reader, needs the last ledger any more. What was never consumed stays for who comes.
    pub(super) fn is_read_by_all(&self, rooms: &Rooms<'_>) -> bool {
        !self.waits_for_readers(rooms.base)
            && rooms.base.index_readers() == 0
            && rooms.subscriptions.are_marks_all(rooms.base.log.ledgers())
    }

    /// Saves what must outlive the ledgers that may go. Returns whether a trim may follow.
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
        // An operator's truncation does not wait for ledgers that cannot be read.
        let may_trim = self.trim_not_before.is_none() || truncated.is_some();
        if !may_trim {
            self.tidy_at = None;
        }
        may_trim
    }

    /// Lets go of ledgers, and of the one in use if it is old or was left alone.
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

/// Entries that all connected consumers have acknowledged need not be in memory.
fn release_cache(rooms: &mut Rooms<'_>) {
    rooms.subscriptions.release_runs();
    // Those who read by index acknowledge nothing.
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
