//! Trims and terminates a managed ledger, and manages its properties and statistics.

use std::time::Duration;

use magnetar_common::topic_name::TopicName;
use magnetar_ledger::placement::Isolation;
use magnetar_proto_base::ids::{LedgerId, Position};

use super::changes::LogChanges;
use super::config::{Quorums, Retention};
use super::deleting::LEDGERS_PER_TRANSACTION;
use super::error::MlError;
use super::ledger_list::{LedgerInfo, LedgerState};
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::{Tail, entries_of};
use super::trim::{self, LastLedger};

/// The topic property that stores the number of entries that were skipped because no bookie had their ledger, and the
/// time of the last skip, as `count ms`.
pub const SKIPPED_PROPERTY: &str = "magnetar.skipped-entries";

/// A snapshot of a managed ledger's statistics.
#[derive(Clone, Debug)]
pub struct MlStats {
    /// The name of the managed ledger.
    pub name: String,
    /// The state under the name that Pulsar uses, such as `LedgerOpened`.
    pub state: &'static str,
    /// Number of confirmed entries that have not been trimmed or expired.
    pub entries: u64,
    /// Total size of the ledgers that have not been trimmed, in bytes.
    pub size_bytes: u64,
    /// Number of entries that are queued during a rollover, and their size in bytes.
    pub queued: (usize, usize),
    /// The position of the newest durable entry.
    pub last_confirmed: Option<Position>,
    /// The end of the topic, if it is terminated.
    pub terminated: Option<MarkDelete>,
    /// The id, entry count, size in bytes and close time (ms since the Unix epoch) of each ledger. The last
    /// three are 0 until the ledger is closed.
    pub ledgers: Vec<(LedgerId, u64, u64, u64)>,
}

impl ManagedLedger {
    /// Starts a rollover to a new ledger, unless the current one is empty.
    pub fn roll_over(&mut self) {
        let has_entries = matches!(&self.tail, Tail::Writing { writer, .. } if entries_of(writer) > 0);
        if has_entries && self.prepared.is_none() && !self.stopping {
            self.create_ledger();
        }
    }

    /// Returns the name of the managed ledger.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the full name of the topic, under which its failing jobs are listed.
    pub(super) fn topic_name(&self) -> String {
        TopicName::of_managed_ledger(&self.name).map_or_else(|| self.name.clone(), |topic| topic.to_string())
    }

    /// Returns the total size of all stored entries in bytes, including unconfirmed ones.
    pub fn size_bytes(&self) -> u64 {
        self.ledgers().iter().map(|(_, info)| info.closed_size()).sum::<u64>() + self.open_bytes()
    }

    /// Sets the retention policy, which takes effect at the next trim.
    pub fn set_retention(&mut self, retention: Retention) {
        self.config.retention = retention;
    }

    /// Sets the bookies on which new ledgers may be placed. A ledger of another pool is rolled over at the next trim.
    pub fn set_isolation(&mut self, isolation: Isolation) {
        self.config.isolation.set(isolation);
    }

    /// Sets the ensemble size and quorums for new ledgers. Existing ledgers keep theirs.
    pub fn set_quorums(&mut self, quorums: Quorums) {
        self.config.quorums = quorums;
    }

    /// Returns the retention policy for consumed entries.
    pub fn retention(&self) -> Retention {
        self.config.retention
    }

    /// Deletes the ledgers that are consumed and not retained, and rolls the current ledger over if it is too
    /// old.
    ///
    /// `slowest` is the lowest **durable** mark-delete position of all durable cursors, or `None` if there
    /// are none. Returns the number of ledgers removed from the list. [`Self::next`] deletes them in the
    /// transaction that writes the new list. If they do not all fit into one transaction,
    /// [`MlEvent::Trimmable`](super::MlEvent::Trimmable) follows.
    pub fn trim(&mut self, slowest: Option<MarkDelete>) -> usize {
        self.roll_over_if_due();
        self.delete_trimmable(slowest, LastLedger::Keep)
    }

    /// Trims like [`Self::trim`], but may also delete the last ledger. Use this only if all readers have
    /// durable cursors.
    ///
    /// The last ledger is closed once it is consumed and has been idle for a while. Closing needs no writable
    /// bookies, because the next ledger is not created until [`Self::start_writing`].
    pub fn trim_all(&mut self, slowest: MarkDelete) -> usize {
        self.close_if_idle(slowest);
        self.trim_with_newest(Some(slowest))
    }

    /// Trims like [`Self::trim`], but also deletes the last ledger if it is closed.
    pub fn trim_with_newest(&mut self, slowest: Option<MarkDelete>) -> usize {
        self.roll_over_if_due();
        self.delete_trimmable(slowest, LastLedger::MayDelete)
    }

    /// Trims like [`Self::trim`], but deletes only ledgers that were closed at least `age` before the newest
    /// closed ledger.
    pub fn trim_older(&mut self, slowest: Option<MarkDelete>, age: Duration) -> usize {
        let list = self.ledgers();
        let now_ms = self.env.clock.unix_ms();
        let closed = |id| list.span(id).1.map(Duration::from_millis);
        let newest = list.iter().rev().find_map(|(id, _)| closed(id));
        let trimmable = trim::trimmable(list, slowest, self.config.retention, LastLedger::Keep, now_ms);
        let ledgers_to_delete =
            trimmable.into_iter().take_while(|id| closed(*id).map(|at| at + age) <= newest).collect();
        self.start_deleting(ledgers_to_delete)
    }

    fn delete_trimmable(&mut self, slowest: Option<MarkDelete>, last: LastLedger) -> usize {
        let now_ms = self.env.clock.unix_ms();
        let ledgers_to_delete = trim::trimmable(self.ledgers(), slowest, self.config.retention, last, now_ms);
        self.start_deleting(ledgers_to_delete)
    }

    /// Deletes the ledgers up to and including the one that ends with `last`, ignoring retention, provided
    /// that every durable cursor has passed them. Closes the current ledger if it is one of them.
    pub fn trim_up_to(&mut self, slowest: Option<MarkDelete>, last: Position) -> usize {
        assert!(
            self.ledgers()
                .get(last.ledger_id)
                .and_then(LedgerInfo::entries)
                .is_none_or(|entries| entries <= last.entry_id.0 + 1),
            "a truncation must not delete entries after {last}"
        );
        let in_use = matches!(&self.tail, Tail::Writing { writer, .. } if writer.id() <= last.ledger_id);
        if in_use && self.creating.is_none() && self.prepared.is_none() {
            self.seal_without_rollover();
        }
        let now_ms = self.env.clock.unix_ms();
        let mut ledgers_to_delete =
            trim::trimmable(self.ledgers(), slowest, Retention::NONE, LastLedger::MayDelete, now_ms);
        ledgers_to_delete.retain(|id| *id <= last.ledger_id);
        self.start_deleting(ledgers_to_delete)
    }

    /// Removes a closed ledger that no bookie stores from the list, so that subscriptions do not wait forever
    /// for its entries. This happens when the metadata store is restored from a backup that was taken before
    /// the ledger was trimmed. A ledger that was offloaded instead is read from its objects.
    ///
    /// An open ledger is reported only if an operator has closed it. The topic must then be loaded again to learn its end.
    pub(super) fn on_ledger_missing(&mut self, ledger: LedgerId) {
        if self.ledgers().get(ledger).is_some_and(|info| info.state == LedgerState::Open) {
            return self.fail(MlError::Fenced(self.name.clone()));
        }
        let is_closed =
            |info: &LedgerInfo| matches!(info.state, LedgerState::Closed { .. }) && !info.is_released();
        if self.ledgers().get(ledger).is_some_and(is_closed) && !self.search_objects(ledger) {
            self.drop_missing_ledger(ledger);
        }
    }

    pub(super) fn drop_missing_ledger(&mut self, ledger: LedgerId) {
        let entries = self.ledgers().get(ledger).and_then(LedgerInfo::entries).unwrap_or(0);
        if self.start_deleting(vec![ledger]) > 0 {
            tracing::warn!(topic = self.name, %ledger, "no bookie stores this ledger of the topic; removing it from the topic and skipping its \
                 entries");
            // A lost ledger looks the same as a trimmed one, so the write that removes it also records the skip.
            let total = self.counted_property(SKIPPED_PROPERTY).map_or(0, |(count, _)| count) + entries;
            let now_ms = self.env.clock.unix_ms();
            self.set_property_in_background(SKIPPED_PROPERTY, Some(format!("{total} {now_ms}")));
            self.skipped_unreported += entries;
            self.events.push_back(super::MlEvent::Trimmable);
        }
    }

    /// Returns the number of entries that were skipped since the last call because no bookie had their ledger.
    pub fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped_unreported)
    }

    /// Parses a property of the form `count ms`.
    pub fn counted_property(&self, key: &str) -> Option<(u64, u64)> {
        let (count, at_ms) = self.property(key)?.split_once(' ')?;
        Some((count.parse().ok()?, at_ms.parse().ok()?))
    }

    /// Returns the next time at which [`Self::trim`] may have work only because time has passed: the current
    /// ledger reaches its maximum age, or the retention of the first ledger ends. With `read_by_all`, returns
    /// the same for [`Self::trim_all`].
    pub fn tidy_deadline(&self, slowest: Option<MarkDelete>, read_by_all: bool) -> Option<Duration> {
        let now = self.env.clock.now();
        let now_ms = self.env.clock.unix_ms();
        let usage = self.tail.usage(now).filter(|usage| usage.entries > 0);
        let old = usage.map(|usage| now + self.rollover_limits(usage).age.saturating_sub(usage.age));
        let last = if read_by_all { LastLedger::MayDelete } else { LastLedger::Keep };
        let release = trim::next_release(self.ledgers(), slowest, self.config.retention, last);
        let release = release.map(|at_ms| now + Duration::from_millis(at_ms.saturating_sub(now_ms)));
        let idle = slowest.filter(|_| read_by_all).and_then(|slowest| self.idle_until(slowest));
        old.into_iter().chain(release).chain(idle).min()
    }

    pub(super) fn start_deleting(&mut self, mut ledgers_to_delete: Vec<LedgerId>) -> usize {
        let is_held = self.is_captured() || self.env.ledgers.is_in_restore_mode();
        if self.pending_deletion.is_some() || self.failed.is_some() || is_held {
            self.trim_missed |= !ledgers_to_delete.is_empty();
            return 0;
        }
        self.trim_missed |= ledgers_to_delete.len() > LEDGERS_PER_TRANSACTION;
        ledgers_to_delete.truncate(LEDGERS_PER_TRANSACTION);
        let count = ledgers_to_delete.len();
        if let Some(newest) = ledgers_to_delete.last() {
            assert!(
                matches!(self.state_of(*newest), Some(LedgerState::Closed { .. })),
                "ledger {newest} must be closed before it is trimmed"
            );
            self.pending_deletion = Some(self.info.drop_ledgers(&ledgers_to_delete));
            self.update_view();
        }
        count
    }

    /// Returns whether no ledger is being created or deleted, the record is fully written and no event is
    /// pending.
    pub fn is_at_rest(&self) -> bool {
        let is_changing =
            self.creating.is_some() || self.prepared.is_some() || self.pending_deletion.is_some();
        !is_changing && !self.is_copying() && self.info.is_settled() && self.events.is_empty()
    }

    /// Returns the value of a topic property.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.info.record().properties.get(key).map(String::as_str)
    }

    /// Sets a property, which is durable when this returns. The change is still made if the future is
    /// dropped.
    #[magnetar_common::boxed]
    pub async fn set_property(&mut self, key: &str, value: &str) -> Result<(), MlError> {
        self.change_properties(vec![(key.to_owned(), Some(value.to_owned()))]).await
    }

    /// Returns all properties of the topic.
    pub fn properties(&self) -> &std::collections::BTreeMap<String, String> {
        &self.info.record().properties
    }

    /// Sets properties, or removes those whose value is `None`. The changes are durable when this returns,
    /// and are still made if the future is dropped.
    #[magnetar_common::boxed]
    pub async fn change_properties(&mut self, changes: Vec<(String, Option<String>)>) -> Result<(), MlError> {
        let generation = self.info.change(|record| {
            for (key, value) in changes {
                match value {
                    Some(value) => record.properties.insert(key, value),
                    None => record.properties.remove(&key),
                };
            }
        });
        self.wait_durable(generation).await
    }

    /// Returns the end of the topic if it is terminated.
    pub fn terminated(&self) -> Option<MarkDelete> {
        self.info.record().terminated
    }

    /// Terminates the topic permanently after the entries appended so far, and returns its end. The
    /// termination is durable when this returns, and the call is idempotent.
    ///
    /// [`Self::next`] later reports the events that occur meanwhile. If the future is dropped, appends are
    /// rejected and the caller must call this again to finish.
    #[magnetar_common::boxed]
    pub async fn terminate(&mut self) -> Result<MarkDelete, MlError> {
        if let Some(end) = self.terminated() {
            return Ok(end);
        }
        self.stop().await?;
        let end = self.record_termination();
        self.wait_durable(self.info.generation()).await?;
        Ok(end)
    }

    /// Returns a snapshot of the managed ledger's statistics.
    pub fn stats(&self) -> MlStats {
        let ledgers = self.ledgers().iter().map(|(id, info)| match info.state {
            LedgerState::Closed { entries, size, closed_at_ms } => (id, entries, size, closed_at_ms),
            LedgerState::Open | LedgerState::Sealed { .. } => (id, 0, 0, 0),
        });
        MlStats {
            name: self.name.clone(),
            state: if self.terminated().is_some() { "Terminated" } else { self.tail.state_name() },
            entries: self.ledgers().count_after(self.ledgers().earliest()),
            size_bytes: self.size_bytes(),
            queued: self.tail.queued(),
            last_confirmed: self.last_confirmed(),
            terminated: self.terminated(),
            ledgers: ledgers.collect(),
        }
    }

    pub(super) async fn wait_durable(&mut self, generation: u64) -> Result<(), MlError> {
        while !self.info.is_durable(generation) {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            let step = self.step().await;
            self.on_step(step);
        }
        Ok(())
    }
}

/// Deletes ledgers from the middle of a log.
pub trait LogHoles {
    /// Returns the ledgers among `consumed` that retention does not keep.
    fn releasable(&self, consumed: &[LedgerId], retention: Retention) -> Vec<LedgerId>;

    /// Deletes the ledgers among `consumed` that retention does not keep, from anywhere in the list. Every durable cursor
    /// must have acknowledged all their entries durably.
    fn trim_consumed(&mut self, consumed: &[LedgerId], retention: Retention) -> usize;
}

impl LogHoles for ManagedLedger {
    fn releasable(&self, consumed: &[LedgerId], retention: Retention) -> Vec<LedgerId> {
        trim::trimmable_behind_others(self.ledgers(), consumed, retention, self.env.clock.unix_ms())
    }

    fn trim_consumed(&mut self, consumed: &[LedgerId], retention: Retention) -> usize {
        self.start_deleting(self.releasable(consumed, retention))
    }
}
