//! Runs a topic's timed maintenance: trims old ledgers, expires messages, enforces backlog quotas and deletes
//! unused subscriptions and topics.
//!
//! A timer runs only for work that can become due, so an empty topic without policies has none.

mod age;
mod age_search;
mod cleaning;
mod expiry;
mod facts;
mod groups;
mod holes;
mod inactivity;
mod measure;
mod quota;
mod retries;
mod review;
mod truncation;
mod unread;

use std::time::Duration;

use magnetar_proto_base::ids::{LedgerId, Position};

pub(super) use age::{CLIENT_DELAY_TOLERANCE_MS, StorageTimes, millis};
use cleaning::Cleaning;
pub(super) use cleaning::ReviewDone;
pub(super) use expiry::AgeCheckDone;
pub(super) use groups::{FoundGroups, Groups};
use inactivity::Inactivity;
pub(super) use inactivity::with_grace_period;
pub(super) use measure::measure;
use quota::{EvictionLimit, QuotaViolation};
pub use retries::COMPACTION as COMPACTION_JOB;
use retries::PRODUCER_SAVE;
pub(super) use retries::REPLICATOR_SETUP;

use super::compaction::Compaction;
use super::error::TopicError;
use super::opening::Purpose;
use super::operation::{Operation, Subject};
use super::publishing::Publishing;
use super::state::TopicState;
use super::subscription::Subscriptions;
use crate::retention::Decision;

/// Minimum interval between timer-driven ledger trims.
const TRIM_INTERVAL: Duration = Duration::from_secs(20);

/// Delay of a trim that a backup or an old view of the policies holds up.
const HELD_TRIM_DELAY: Duration = Duration::from_secs(2);

/// Minimum interval between checks of the backlog size against its quota.
const QUOTA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between checks of the uncompacted bytes against the compaction threshold.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Grace period after a load in which readers can reconnect from a failed broker. Readers have no durable
/// cursor, so the ledgers found at the load are not trimmed during this time.
pub const READER_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Age, relative to the newest closed ledger, beyond which ledgers are trimmed even during the readers' grace
/// period. Otherwise a topic that is reloaded more often than [`READER_GRACE_PERIOD`] would keep all its ledgers.
const GRACE_LEDGER_AGE_MAX: Duration = Duration::from_secs(10 * 60);

/// The state of a topic that has no maintenance in progress or due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AtRest {
    /// Storage time of the oldest entry that some subscription has not acknowledged, in ms since 1970. It is
    /// known only if the topic has a message TTL or a backlog age quota.
    pub oldest_ms: Option<u64>,
}

/// Borrowed references to the parts of a topic that upkeep maintains.
pub(super) struct TopicParts<'a> {
    pub(super) state: &'a mut TopicState,
    pub(super) publishing: &'a mut Publishing,
    pub(super) subscriptions: &'a mut Subscriptions,
    pub(super) compaction: Option<&'a Compaction>,
}

impl TopicParts<'_> {
    /// Decides what the topic keeps, and passes the retention of its oldest ledger to the log.
    pub(super) fn apply_decision(&mut self) -> Decision {
        let decision = self.decide();
        if let Ok(ml) = self.state.log.stored_mut() {
            ml.set_retention(decision.retention);
        }
        decision
    }

    pub(super) fn is_used(&self) -> bool {
        self.publishing.is_used() || self.subscriptions.is_used() || self.state.index_readers() > 0
    }
}

/// The schedule and state of a topic's timed maintenance.
#[derive(Default)]
pub(super) struct Upkeep {
    /// Whether the time of the next trim must be recomputed.
    plan_due: bool,
    tidied_at: Option<Duration>,
    tidy_at: Option<Duration>,
    /// Time of the next backlog age check. `is_checking_age` is true while a check is in progress.
    age_check_at: Option<Duration>,
    is_checking_age: bool,
    /// Position and publish time (in ms since 1970) of the oldest entry that some durable subscription has
    /// not acknowledged.
    oldest: Option<(Position, u64)>,
    /// Whether entries or acknowledgements have arrived since the last backlog quota check.
    quota_due: bool,
    quota_checked_at: Option<Duration>,
    breach: Option<QuotaViolation>,
    eviction_limit: Option<EvictionLimit>,
    /// Position up to which the log must be deleted regardless of retention.
    truncate: Option<Position>,
    /// Whether that deletion proceeds even if the idempotent producers cannot be saved.
    is_truncation_forced: bool,
    /// Whether entries have arrived since the last check of the compaction threshold.
    compaction_due: bool,
    compaction_checked_at: Option<Duration>,
    /// The start of the running compaction, and the end of the backoff after one has failed.
    compaction_began_at: Option<Duration>,
    compaction_retry_at: Option<Duration>,
    /// End of the grace period for reconnecting readers; see [`READER_GRACE_PERIOD`].
    reader_grace_end: Duration,
    /// The newest ledger that existed when the topic was loaded.
    found: Option<LedgerId>,
    inactivity: Inactivity,
    cleaning: Cleaning,
    /// Earliest time of the next trim, set while it is held up or after the idempotent producers could not be saved.
    trim_not_before: Option<Duration>,
    holes: holes::Holes,
}

impl Upkeep {
    /// Creates the maintenance state for a topic that is being loaded.
    pub(super) fn new(state: &TopicState, purpose: Purpose) -> Self {
        let is_visit = purpose == Purpose::Tidy;
        let pause = if is_visit { Duration::ZERO } else { READER_GRACE_PERIOD };
        Upkeep {
            reader_grace_end: state.now() + pause,
            found: state.log.stored().ok().and_then(|ml| ml.ledgers().iter().last().map(|(id, _)| id)),
            inactivity: Inactivity::new(state, is_visit),
            ..Upkeep::default()
        }
    }

    pub(super) fn deadline(&self, state: &TopicState, subscriptions: &Subscriptions) -> Option<Duration> {
        let check_age = self.age_check_at.filter(|_| !self.is_checking_age);
        let inactivity = self.inactivity_deadline(state.now(), state, subscriptions);
        let all = [
            self.tidy_at,
            check_age,
            self.quota_at(),
            self.compaction_at(),
            self.compaction_retry_at,
            inactivity,
            self.cleaning.deadline(),
            self.trim_not_before,
            state.groups_deadline(),
        ];
        all.into_iter().flatten().min()
    }

    /// Reschedules all maintenance after the topic's policies have changed.
    pub(super) fn on_policies(&mut self, state: &TopicState) {
        self.review_backoff(state);
        self.age_check_at = state.policies.shortest_age().map(|_| state.now());
        self.quota_due = true;
        self.quota_checked_at = None;
        self.compaction_due = state.policies.compacts();
        self.compaction_checked_at = None;
        self.cleaning.on_policies(state);
    }

    /// Restarts the retention review after the topic was indexed, because the expired entries must be found
    /// again with their indexes.
    pub(super) fn on_indexed(&mut self, state: &TopicState) {
        self.compaction_checked_at = None;
        self.cleaning.on_policies(state);
    }

    /// Schedules the maintenance that new entries require: ledger rollover, expiry, retention and compaction.
    pub(super) fn on_entries(&mut self, state: &TopicState) {
        self.plan_due |= self.tidy_at.is_none();
        self.compaction_due |= state.policies.compaction_threshold.is_some();
        self.schedule_age_check(state);
        self.cleaning.on_entries(state);
    }

    /// Records that a producer or consumer has connected, even if it disconnects before the next check.
    pub(super) fn note_use(&mut self) {
        self.inactivity.note_use();
    }

    /// Requests the deletion of the log up to `last`, regardless of retention.
    pub(super) fn truncate(&mut self, last: Position) {
        self.truncate = self.truncate.max(Some(last));
    }

    /// Truncates like [`Self::truncate`], but does not wait until the idempotent producers are saved. An operator
    /// can thereby remove a ledger that cannot be read.
    fn force_truncation(&mut self, last: Position) {
        self.truncate(last);
        self.is_truncation_forced = true;
    }

    /// Returns the error with which producers are rejected while a backlog quota is exceeded.
    pub(super) fn breach(&self) -> Option<TopicError> {
        self.breach.map(QuotaViolation::error)
    }

    fn compaction_at(&self) -> Option<Duration> {
        let next = self.compaction_checked_at.map_or(Duration::ZERO, |at| at + COMPACTION_CHECK_INTERVAL);
        (self.compaction_due && !self.is_compaction_backing_off()).then_some(next)
    }

    /// Returns whether the compaction threshold is due for a check, and if so records that the check happens
    /// now.
    pub(super) fn take_compaction_check(&mut self, state: &TopicState) -> bool {
        let is_due = self.compaction_at().is_some_and(|at| at <= state.now());
        if is_due {
            self.compaction_due = false;
            self.compaction_checked_at = Some(state.now());
        }
        is_due
    }

    pub(super) fn request_compaction_check(&mut self) {
        self.compaction_due = true;
    }

    fn quota_at(&self) -> Option<Duration> {
        let next = self.quota_checked_at.map_or(Duration::ZERO, |at| at + QUOTA_CHECK_INTERVAL);
        self.quota_due.then_some(next)
    }

    /// Starts the trims and backlog age checks whose time has come.
    pub(super) fn on_timer(&mut self, parts: &mut TopicParts<'_>) {
        let now = parts.state.now();
        if self.tidy_at.is_some_and(|at| at <= now) {
            self.tidied_at = Some(now);
            parts.state.due.trim = true;
        }
        parts.state.due.trim |= self.trim_not_before.take_if(|at| *at <= now).is_some();
        parts.state.due.trim |= parts.state.take_postponed_question();
        self.end_backoff_if_due(parts.state);
        if self.age_check_at.is_some_and(|at| at <= now) {
            self.check_age(parts);
        }
    }

    /// Returns the topic's idle state, or `None` while maintenance is in progress or due.
    pub(super) fn at_rest(&self, parts: &TopicParts<'_>) -> Option<AtRest> {
        let Ok(ml) = parts.state.log.stored() else { return Some(AtRest::default()) };
        let now = parts.state.now();
        let is_age_check_pending = self.is_checking_age || self.age_check_at.is_some_and(|at| at <= now);
        let is_due = parts.state.due.trim
            || self.quota_due
            || self.compaction_at().is_some()
            || self.truncate.is_some();
        let is_compacting = parts.compaction.is_some_and(Compaction::is_running);
        let is_expiring = self.next_expiry(now, parts.state, parts.subscriptions).is_some_and(|at| at <= now);
        let is_snapshot_due =
            parts.state.transactions.as_ref().is_some_and(|transactions| transactions.deadline().is_some())
                && !parts.state.has_open_transactions();
        let is_busy = is_expiring
            || is_snapshot_due
            || is_age_check_pending
            || is_due
            || is_compacting
            || !parts.state.operations.is_idle()
            || parts.state.is_asking_groups()
            || self.cleaning.is_busy(now)
            || !ml.is_at_rest();
        let is_at_rest = !is_busy && parts.subscriptions.is_settled();
        let oldest_ms = self.oldest.map(|(_, since)| since);
        let exempt_ms = parts.subscriptions.first_exemption_ms(parts.state);
        is_at_rest.then(|| AtRest { oldest_ms: oldest_ms.into_iter().chain(exempt_ms).min() })
    }

    /// Does the maintenance that the last batch of events requested. The call is cheap when nothing changed.
    pub(super) fn settle(&mut self, parts: &mut TopicParts<'_>) {
        if std::mem::take(&mut parts.state.due.age_check) {
            self.check_age_soon(parts.state);
        }
        if std::mem::take(&mut parts.state.due.release) {
            release_cache(parts);
            self.quota_due |= parts.state.policies.storage_quota.is_some();
        }
        if std::mem::take(&mut parts.state.due.trim) {
            let decision = parts.apply_decision();
            if self.prepare_trim(parts, &decision) {
                self.trim(parts, &decision);
            }
        }
        self.plan(parts);
        self.check_inactivity(parts);
    }

    fn plan(&mut self, parts: &mut TopicParts<'_>) {
        if self.quota_at().is_some_and(|at| at <= parts.state.now()) {
            self.quota_due = false;
            self.quota_checked_at = Some(parts.state.now());
            self.check_storage_quota(parts);
        }
        if std::mem::take(&mut self.plan_due) {
            // A trim may have uncovered a ledger to which another retention applies.
            let slowest = parts.apply_decision().needed_by(|kind| !kind.is_at_coordinator());
            let Ok(ml) = parts.state.log.stored() else { return };
            let earliest = self.tidied_at.map_or(Duration::ZERO, |at| at + TRIM_INTERVAL);
            let due = ml.tidy_deadline(slowest, self.may_delete_newest(parts));
            let due = due.map(|due| due.max(earliest));
            let back = Some(self.reader_grace_end).filter(|_| self.waits_for_readers(parts.state));
            self.tidy_at = due.into_iter().chain(back).min();
        }
    }

    /// Returns whether readers may still reconnect for ledgers that existed when the topic was loaded.
    pub(super) fn waits_for_readers(&self, state: &TopicState) -> bool {
        let first = state.log.ledgers().iter().next().map(|(id, _)| id);
        state.now() < self.reader_grace_end && first.is_some_and(|first| Some(first) <= self.found)
    }

    /// Returns whether the durable cursors alone decide if the last ledger is needed. This is false if a
    /// reader may still need it, or if the topic has no durable subscription, so that unconsumed entries stay
    /// for a future consumer.
    pub(super) fn is_read_by_all(&self, parts: &TopicParts<'_>) -> bool {
        !self.waits_for_readers(parts.state)
            && parts.state.index_readers() == 0
            && parts.subscriptions.durable_cursors_cover_all(parts.state.log.ledgers())
    }

    /// Returns whether a trim may delete the last ledger too. Under a protocol's default retention, other readers have had days.
    fn may_delete_newest(&self, parts: &TopicParts<'_>) -> bool {
        self.is_read_by_all(parts)
            || (parts.state.policies.is_retention_default && !self.waits_for_readers(parts.state))
    }

    /// Saves the idempotent producers before their ledgers are trimmed. Returns whether the trim may proceed.
    fn prepare_trim(&mut self, parts: &mut TopicParts<'_>, decision: &Decision) -> bool {
        // An operation may be reading the ledgers. A trim follows the end of the pause.
        if parts.publishing.is_paused() {
            self.tidy_at = None;
            return false;
        }
        if self.truncate.is_none() && !parts.state.may_trim() {
            self.trim_not_before = Some(parts.state.now() + HELD_TRIM_DELAY);
            self.tidy_at = None;
            return false;
        }
        if parts.state.save_producers_for_offloading() {
            self.recover_producers(parts.state);
        }
        let Some(ml) = parts.state.index.as_ref().and(parts.state.log.stored().ok()) else { return true };
        let truncated = self.truncate.map(|last| last.ledger_id);
        let consumed = self.consumed_ledgers(parts, decision).pop();
        let Some(leaving) = ml.last_trimmable(decision.needed_after()).max(truncated).max(consumed) else {
            return true;
        };
        let may_trim = if self.trim_not_before.is_some() {
            self.is_truncation_forced
        } else if parts.state.lacks_producers() {
            self.recover_producers(parts.state);
            false
        } else if let Err(error) = parts.state.save_known_producers(leaving) {
            self.postpone_trim(&error, parts.state);
            self.is_truncation_forced
        } else {
            parts.state.job_succeeded(PRODUCER_SAVE);
            true
        };
        if !may_trim {
            self.tidy_at = None;
        }
        may_trim
    }

    /// Starts to recover the idempotent producers, and trims again afterwards.
    fn recover_producers(&self, state: &mut TopicState) {
        if self.trim_not_before.is_some() || state.operations.has(&Subject::Producers) {
            return;
        }
        let work = async |operation: Operation| operation.recover_producers().await;
        state.start_operation(Subject::Producers, work, |topic, outcome| {
            topic.state.due.trim = true;
            if let Err(error) = outcome {
                topic.upkeep.postpone_trim(&error, &topic.state);
            }
        });
    }

    fn postpone_trim(&mut self, error: &TopicError, state: &TopicState) {
        self.trim_not_before = Some(state.job_failed(PRODUCER_SAVE, error));
    }

    /// Deletes the ledgers that are not needed, including the current ledger if it is old or idle.
    fn trim(&mut self, parts: &mut TopicParts<'_>, decision: &Decision) {
        let slowest = decision.needed_after();
        let is_read_by_all = self.is_read_by_all(parts);
        let may_delete_newest = self.may_delete_newest(parts);
        let waits = self.waits_for_readers(parts.state) && parts.state.log.ledgers().expired().is_none();
        let slowest_cursor = decision.needed_by(|kind| !kind.is_at_coordinator());
        let start = parts.state.unread_start(decision).filter(|_| self.truncate.is_none());
        let Ok(ml) = parts.state.log.stored_mut() else { return };
        match self.truncate {
            Some(up_to) => {
                ml.trim_up_to(slowest_cursor, up_to);
                let first = ml.ledgers().iter().next().map(|(id, _)| id);
                if first.is_none_or(|first| first > up_to.ledger_id) {
                    self.truncate = None;
                    self.is_truncation_forced = false;
                }
            }
            None if waits => _ = ml.trim_older(slowest, GRACE_LEDGER_AGE_MAX),
            None => {
                match slowest.filter(|_| is_read_by_all) {
                    Some(slowest) => ml.trim_all(slowest),
                    None if may_delete_newest => ml.trim_with_newest(slowest),
                    None => ml.trim(slowest),
                };
            }
        }
        parts.state.note_retention(start);
        self.make_holes(parts, decision);
        parts.ask_groups_if_due(decision, may_delete_newest);
        self.plan_due = true;
    }
}

/// Evicts the entries that all connected consumers have acknowledged, and that all readers by index have passed, from the
/// tail cache.
fn release_cache(parts: &mut TopicParts<'_>) {
    parts.subscriptions.release_runs();
    parts.state.cache.keep_to_budget();
    let mut passed = None;
    if let Some(index) = parts.state.index.as_ref().and_then(|index| index.slowest_reader()) {
        let Some(last) = parts.state.cache.last_before_index(index) else { return };
        passed = Some(last);
    }
    if let Some(mark) = parts.subscriptions.slowest_connected_mark() {
        if let Some(position) = mark.position() {
            parts.state.cache.release(passed.map_or(position, |last| last.min(position)));
        }
    } else if let Some(position) = parts.state.readable_up_to() {
        match passed {
            // A reader that reconnects, or takes over from another member of its group, starts slightly before the others.
            Some(last) => parts.state.cache.release(last.min(position)),
            None => parts.state.cache.release_unattended(position),
        }
    }
}
