//! Captures a topic for a backup, and makes a restored topic continue where the backup was taken.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{Capture, LogChanges, OwnCopy, RETENTION_PAUSE_PROPERTY};
use parking_lot::Mutex;

use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::log::Log;
use crate::operation::Subject;
use crate::policies::TopicPolicies;
use crate::publishing::DEDUPLICATION_CURSOR;
use crate::state::TopicState;
use crate::transactions::{self, Outcome, Status, TransactionId};
use crate::upkeep::millis;

/// The property of a restored topic that lists the transactions that had not ended in its log, as words of the form
/// `coordinator:number:outcome`. Their coordinators are not restored, so the backup has decided them.
const OUTCOMES_PROPERTY: &str = "magnetar.restored-outcomes";

/// Maximum time for which a capture pauses publishing, while it waits for a rollover or a write of the record.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps all topics of a broker from deleting messages, between the two captures of a backup. It lapses by itself.
#[derive(Default)]
pub struct BackupHold(Mutex<Option<(u64, Duration)>>);

impl BackupHold {
    /// Starts the hold that `token` identifies, in place of any other.
    pub fn begin(&self, token: u64, until: Duration) {
        *self.0.lock() = Some((token, until));
    }

    /// Moves the end of a hold. Returns false if the hold has lapsed or has never begun here.
    pub fn extend(&self, token: u64, now: Duration, until: Duration) -> bool {
        let mut hold = self.0.lock();
        let is_intact = hold.is_some_and(|(known, end)| known == token && now < end);
        if is_intact {
            *hold = Some((token, until));
        }
        is_intact
    }

    pub fn is_held(&self, now: Duration) -> bool {
        self.0.lock().is_some_and(|(_, end)| now < end)
    }
}

/// Returns whether a transaction has ever written to the topic with these properties, or has acknowledged in it.
pub fn uses_transactions(properties: &BTreeMap<String, String>) -> bool {
    properties.contains_key(transactions::SINCE_PROPERTY)
        || properties.contains_key(transactions::ACKS_PROPERTY)
}

impl TopicState {
    pub(crate) fn is_held_for_backup(&self) -> bool {
        self.env.backup_hold.is_held(self.now())
    }

    /// Lengthens the retention of a restored topic by the age of its backup, until the restored messages have had their time.
    pub(crate) fn with_restored_retention(&mut self, mut policies: TopicPolicies) -> TopicPolicies {
        self.retention_pause = None;
        if let Some((backup_ms, restore_ms)) = restore_times(&self.log)
            && let Some(time) = retention_time(&mut policies)
            && self.now_ms() < restore_ms.saturating_add(millis(*time))
        {
            let pause = Duration::from_millis(restore_ms.saturating_sub(backup_ms));
            self.retention_pause = Some(Box::new((pause, restore_ms.saturating_add(millis(*time)))));
            *time = time.saturating_add(pause);
        }
        policies
    }
}

/// Returns the times of a restored topic's backup and of its restore, in ms since 1970.
pub(crate) fn restore_times(log: &Log) -> Option<(u64, u64)> {
    let (backup_ms, restore_ms) = log.stored().ok()?.property(RETENTION_PAUSE_PROPERTY)?.split_once(' ')?;
    Some((backup_ms.parse().ok()?, restore_ms.parse().ok()?))
}

/// Returns the time limit of the retention that can keep a topic's messages.
fn retention_time(policies: &mut TopicPolicies) -> Option<&mut Duration> {
    let retention =
        if policies.has_retention { &mut policies.retention } else { policies.unread_retention.as_mut()? };
    retention.time.as_mut().filter(|time| !time.is_zero())
}

impl Handle {
    /// Durably records the copy of a ledger that a restored topic reads from its backup.
    #[magnetar_common::boxed]
    pub async fn use_own_copy(&self, copy: OwnCopy) -> Result<(), TopicError> {
        if !self.run_sync(move |topic| topic.state.log.stored_mut().map(|ml| copy.apply(ml))).await? {
            return Err(TopicError::NotReady("another job is copying the same ledger".into()));
        }
        // The check first waits until the record is written.
        self.check_owner().await
    }

    /// Captures the topic's log and all its durable cursors at one moment. Every message that was acknowledged before the
    /// call is included. A transaction that was not committed before the call may be captured as aborted. Also returns
    /// whether any transaction had not ended in the topic.
    #[magnetar_common::boxed]
    pub async fn capture(&self) -> Result<(Capture, bool), TopicError> {
        // A commit is confirmed to its client before the topic learns of it.
        let open = self
            .run_sync(|topic| Ok((topic.state.env.coordinators.clone(), topic.state.open_transactions())));
        let (coordinators, open) = open.await?;
        let mut ended = Vec::new();
        for (id, _) in open.into_iter().filter(|(_, outcome)| outcome.is_none()) {
            let Some(coordinators) = &coordinators else { break };
            let unknown = |error| {
                TopicError::NotReady(format!("could not ask for the outcome of transaction {id}: {error}"))
            };
            if let Status::Ended(outcome) = coordinators.status(id).await.map_err(unknown)? {
                ended.push((id, outcome));
            }
        }
        self.operate(Subject::Other, async |operation| {
            let end = operation.step(|topic| {
                for (id, outcome) in ended {
                    topic.end_transaction(id, outcome, None);
                }
                Ok(())
            });
            end.await?;
            // A former owner would miss the messages that the new one has acknowledged.
            operation.check_owner().await?;
            operation.pause_publishing().await?;
            operation
                .until(CAPTURE_TIMEOUT, "the topic's writes did not finish in time", Topic::try_capture)
                .await
        })
        .await
    }
}

impl Topic {
    fn try_capture(&mut self) -> Result<Option<(Capture, bool)>, TopicError> {
        let captured = self.state.log.stored_mut()?.try_capture();
        let Some(mut capture) = captured.map_err(|error| TopicError::NotReady(error.to_string()))? else {
            return Ok(None);
        };
        self.subscriptions.capture(&mut capture);
        if let Some(compaction) = &self.compaction {
            compaction.capture(&mut capture);
        }
        // These cursors hold snapshots, from which the restored topic replays its log as it does after a crash.
        let deduplication =
            self.publishing.deduplication().map(|known| (DEDUPLICATION_CURSOR, known.cursor()));
        let table =
            self.state.transactions.as_ref().and_then(|known| Some((transactions::CURSOR, known.cursor()?)));
        for (name, cursor) in deduplication.into_iter().chain(table) {
            capture.add_cursor(name, &cursor.snapshot(), Default::default(), None);
        }
        let word = |(id, outcome): (TransactionId, Option<Outcome>)| {
            format!("{}:{}:{}", id.coordinator, id.number, outcome.unwrap_or(Outcome::Aborted))
        };
        let outcomes = Vec::from_iter(self.state.open_transactions().into_iter().map(word)).join(" ");
        capture.set_property(OUTCOMES_PROPERTY, Some(outcomes).filter(|outcomes| !outcomes.is_empty()));
        Ok(Some((capture, self.state.has_open_transactions())))
    }

    /// Returns a restored topic to its own retention, once the restored messages have had their time.
    pub(crate) fn end_restored_retention(&mut self) {
        let Some(&(pause, end_ms)) = self.state.retention_pause.as_deref() else { return };
        if end_ms <= self.state.now_ms() {
            let mut policies = self.state.policies.clone();
            if let Some(time) = retention_time(&mut policies) {
                *time = time.saturating_sub(pause);
            }
            self.set_policies(policies);
        }
    }

    /// Applies the outcomes that the topic's backup has decided. It runs at each load until all are durable.
    pub(crate) fn end_restored_transactions(&mut self) {
        let Some(words) = self.state.log.stored().ok().and_then(|ml| ml.property(OUTCOMES_PROPERTY)) else {
            return;
        };
        let parse = |word: &str| {
            let mut parts = word.split(':');
            let id = TransactionId {
                coordinator: parts.next()?.parse().ok()?,
                number: parts.next()?.parse().ok()?,
            };
            let outcome = parts.next()?;
            Some((
                id,
                [Outcome::Committed, Outcome::Aborted]
                    .into_iter()
                    .find(|known| known.to_string() == outcome)?,
            ))
        };
        let open = self.state.open_transactions();
        let mut outcomes = Vec::from_iter(words.split(' ').filter_map(parse));
        outcomes.retain(|(id, _)| open.binary_search_by_key(id, |(open, _)| *open).is_ok());
        if let (true, Ok(ml)) = (outcomes.is_empty(), self.state.log.stored_mut()) {
            ml.set_property_in_background(OUTCOMES_PROPERTY, None);
        }
        for (id, outcome) in outcomes {
            self.end_transaction(id, outcome, None);
        }
    }
}
