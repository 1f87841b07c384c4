//! Trimming, properties and termination of a managed ledger.

use std::time::Duration;

use magnetar_ledger::placement::Isolation;
use magnetar_proto::ids::{LedgerId, Position};

use super::config::{Quorums, Retention};
use super::deleting::LEDGERS_PER_TRANSACTION;
use super::error::MlError;
use super::ledger_list::{LedgerInfo, LedgerState};
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::{Tail, entries_of};
use super::trim::{self, Last};

/// A picture of a managed ledger, for statistics.
#[derive(Clone, Debug)]
pub struct MlStats {
    /// Its name.
    pub name: String,
    /// Upstream's name of the state, e.g. `LedgerOpened`.
    pub state: &'static str,
    /// Entries confirmed and not trimmed.
    pub entries: u64,
    /// Bytes not trimmed.
    pub size_bytes: u64,
    /// Entries that wait for a rollover, and their bytes.
    pub queued: (usize, usize),
    /// The newest durable entry.
    pub last_confirmed: Option<Position>,
    /// Where the topic ends, if it is terminated.
    pub terminated: Option<MarkDelete>,
    /// Each ledger: its id, entries (0 while open), bytes and time of closing in ms.
    pub ledgers: Vec<(LedgerId, u64, u64, u64)>,
}

impl ManagedLedger {
    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Bytes of all entries that are kept, those not yet confirmed included.
    pub fn size_bytes(&self) -> u64 {
        self.ledgers().iter().map(|(_, info)| info.closed_size()).sum::<u64>() + self.tail.open_bytes()
    }

    /// Changes how long consumed entries are kept, from the next trim on.
    pub fn set_retention(&mut self, retention: Retention) {
        self.config.retention = retention;
    }

    /// Ledgers that are made from now on lie on these bookies.
    pub fn set_isolation(&mut self, isolation: Isolation) {
        self.config.isolation = isolation;
    }

    /// Ledgers that are made from now on lie on so many bookies.
    pub fn set_quorums(&mut self, quorums: Quorums) {
        self.config.quorums = quorums;
    }

    /// How long consumed entries are kept.
    pub fn retention(&self) -> Retention {
        self.config.retention
    }

    /// Deletes ledgers that are consumed and not retained, and rolls the current one over if it is old.
    /// `slowest` is the lowest **durable** mark-delete position of all durable cursors, `None` if there are
    /// none. Returns how many ledgers leave the list. [`Self::next`] deletes them in the transaction that writes the
    /// list without them. If not all fit into one, [`MlEvent::Trimmable`](super::MlEvent::Trimmable) follows.
    pub fn trim(&mut self, slowest: Option<MarkDelete>) -> usize {
        self.roll_over_if_due();
        self.let_go_of(slowest, Last::Stays)
    }

    /// [`Self::trim`] for a topic that only durable cursors read: the last ledger may be deleted too. It is
    /// closed when nothing has been appended for a while. That needs no writable bookies: the next ledger is
    /// created on [`Self::start_writing`].
    pub fn trim_all(&mut self, slowest: MarkDelete) -> usize {
        self.close_if_idle(slowest);
        self.roll_over_if_due();
        self.let_go_of(Some(slowest), Last::MayGo)
    }

    /// Like [`Self::trim`], but only for ledgers that were closed at least `age` before the newest closed one.
    pub fn trim_older(&mut self, slowest: Option<MarkDelete>, age: Duration) -> usize {
        let (list, now_ms) = (self.ledgers(), self.env.clock.unix_ms());
        let closed = |id| list.span(id).1.map(Duration::from_millis);
        let newest = list.iter().rev().find_map(|(id, _)| closed(id));
        let trimmable = trim::trimmable(list, slowest, self.config.retention, Last::Stays, now_ms);
        let gone = trimmable.into_iter().take_while(|id| closed(*id).map(|at| at + age) <= newest).collect();
        self.let_go(gone)
    }

    fn let_go_of(&mut self, slowest: Option<MarkDelete>, last: Last) -> usize {
        let now_ms = self.env.clock.unix_ms();
        let gone = trim::trimmable(self.ledgers(), slowest, self.config.retention, last, now_ms);
        self.let_go(gone)
    }

    /// Deletes the ledgers up to the one with `last` as soon as every durable cursor has passed them,
    /// whatever the retention. Closes the ledger in use for that.
    pub fn trim_up_to(&mut self, slowest: Option<MarkDelete>, last: Position) -> usize {
        let in_use = matches!(&self.tail, Tail::Writing { writer, .. } if writer.id() <= last.ledger_id);
        if in_use && self.creating.is_none() && self.prepared.is_none() {
            self.seal_for_good();
        }
        let now_ms = self.env.clock.unix_ms();
        let mut gone = trim::trimmable(self.ledgers(), slowest, Retention::NONE, Last::MayGo, now_ms);
        gone.retain(|id| *id <= last.ledger_id);
        self.let_go(gone)
    }

    /// No bookie holds anything of a listed ledger: it was trimmed after the backup to which the metadata
    /// store was restored. It leaves the list, or subscriptions would wait for its entries for ever.
    pub(super) fn on_gone(&mut self, ledger: LedgerId) {
        let is_closed = |info: &LedgerInfo| matches!(info.state, LedgerState::Closed { .. });
        if self.ledgers().get(ledger).is_some_and(is_closed) && self.let_go(vec![ledger]) > 0 {
            tracing::warn!(topic = self.name, %ledger, "no bookie holds a ledger of this topic any more; it is passed over");
        }
    }

    /// When [`Self::trim`] may have something to do for no other reason than time: the ledger in use is old, or retention
    /// of the first one ends. With `read_by_all` the same for [`Self::trim_all`].
    pub fn tidy_deadline(&self, slowest: Option<MarkDelete>, read_by_all: bool) -> Option<Duration> {
        let (now, now_ms) = (self.env.clock.now(), self.env.clock.unix_ms());
        let old = match &self.tail {
            Tail::Writing { writer, opened_at } if entries_of(writer) > 0 => {
                Some(*opened_at + self.config.max_ledger_age)
            }
            _ => None,
        };
        let last = if read_by_all { Last::MayGo } else { Last::Stays };
        let release = trim::next_release(self.ledgers(), slowest, self.config.retention, last);
        let release = release.map(|at_ms| now + Duration::from_millis(at_ms.saturating_sub(now_ms)));
        let idle = slowest.filter(|_| read_by_all).and_then(|slowest| self.idle_until(slowest));
        old.into_iter().chain(release).chain(idle).min()
    }

    fn let_go(&mut self, mut gone: Vec<LedgerId>) -> usize {
        if self.leaving.is_some() || self.failed.is_some() {
            self.trim_missed |= !gone.is_empty();
            return 0;
        }
        self.trim_missed |= gone.len() > LEDGERS_PER_TRANSACTION;
        gone.truncate(LEDGERS_PER_TRANSACTION);
        let count = gone.len();
        if count > 0 {
            self.leaving = Some(self.info.drop_ledgers(&gone));
            self.update_view();
        }
        count
    }

    /// Whether nothing is being written, made or deleted.
    pub fn is_at_rest(&self) -> bool {
        let is_changing = self.creating.is_some() || self.prepared.is_some() || self.leaving.is_some();
        !is_changing && self.info.is_settled() && self.events.is_empty()
    }

    /// A property of the topic.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.info.record().properties.get(key).map(String::as_str)
    }

    /// Sets a property; durable when this returns. If it is dropped early, the change is still made.
    pub async fn set_property(&mut self, key: &str, value: &str) -> Result<(), MlError> {
        self.change_properties(vec![(key.to_owned(), Some(value.to_owned()))]).await
    }

    /// Every property of the topic.
    pub fn properties(&self) -> &std::collections::BTreeMap<String, String> {
        &self.info.record().properties
    }

    /// Changes properties (`None` removes one); durable when this returns. If it is dropped early, the change is still
    /// made.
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

    /// Where the topic ends, if it is terminated.
    pub fn terminated(&self) -> Option<MarkDelete> {
        self.info.record().terminated
    }

    /// Ends the topic for good after what has been appended, and gives its end; durable when this returns. Idempotent.
    /// Events that happen meanwhile are reported by [`Self::next`] afterwards. If it is dropped early, appends stay
    /// refused until it is called again.
    pub async fn terminate(&mut self) -> Result<MarkDelete, MlError> {
        if let Some(end) = self.terminated() {
            return Ok(end);
        }
        self.stop().await?;
        let end = self.latest();
        let generation = self.info.change(|record| record.terminated = Some(end));
        self.wait_durable(generation).await?;
        Ok(end)
    }

    /// Checks in the metadata store that this owner still has the topic.
    ///
    /// # Errors [`MlError::Fenced`] when another broker has taken the topic over: stop, and change nothing
    /// more.
    pub async fn check_owner(&mut self) -> Result<(), MlError> {
        self.settle().await?;
        self.info.check_owner().await
    }

    /// A picture for statistics.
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
