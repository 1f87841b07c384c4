//! Compaction in the topic's task: when it begins, what its steps make durable, and its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorError, CursorStore};
use magnetar_broker_log::managed_ledger::{MarkDelete, parse_position};
use magnetar_ledger::{Client, LedgerOptions};
use magnetar_proto::ids::{EntryId, LedgerId, Position};

use super::compacted::Compacted;
use super::job::{self, Event, Finished, Job, KEYS_BYTES_MAX, What};
use super::options::options;
use super::state::{CURSOR, Compaction, CompactionState, CompactionStatus, Running, Stage};
use super::summary::Summary;
use crate::actor::Topic;
use crate::delivery::after;
use crate::error::TopicError;
use crate::index::Locator;
use crate::request::Name;
use crate::stats::CompactionStats;
use crate::subscription::{Durability, take_up_cursor};

/// A property of the topic: the position of the last compacted entry that has expired.
const EXPIRED_PROPERTY: &str = "magnetar.compacted-expired";

impl Compaction {
    /// What must not be trimmed.
    pub(crate) fn durable_mark_delete(&self) -> MarkDelete {
        self.durability.durable_mark_delete()
    }

    /// Up to there everything was compacted.
    pub(crate) fn mark_delete(&self) -> MarkDelete {
        self.cursor.mark_delete()
    }

    /// What the cursor names.
    pub(crate) fn properties(&self) -> BTreeMap<String, i64> {
        self.cursor.properties().iter().cloned().collect()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.durability.deadline()
    }

    pub(crate) fn durability_mut(&mut self) -> &mut Durability {
        &mut self.durability
    }

    pub(crate) fn compacted(&self) -> Option<&Compacted> {
        self.compacted.as_ref()
    }

    pub(crate) fn counts(&self) -> &CompactionStats {
        &self.counts
    }

    /// Gives up what is under way.
    fn stop(&mut self) {
        let Some(running) = self.running.take() else { return };
        running.stop.store(true, Ordering::Relaxed);
        if let Stage::Publishing { next, .. } = running.stage {
            self.leftovers.push(next.ledger());
        }
    }

    /// Makes the cursor durable for the last time, and so publishes what was ready to be.
    pub(crate) async fn close(mut self) -> Result<(), TopicError> {
        self.stop();
        self.durability.close(&self.cursor).await
    }

    /// Deletes what was compacted, and the cursor. After an error some of it may be there still, and this be tried again.
    pub(crate) async fn delete(&mut self, client: &Client, of: &LedgerOptions) -> Result<(), TopicError> {
        self.stop();
        for ledger in self.leftovers.iter().copied().chain(self.compacted.as_ref().map(Compacted::ledger)) {
            let deleted = job::delete(client, ledger, of).await;
            deleted.map_err(|error| TopicError::Persistence(error.to_string()))?;
        }
        self.durability.delete().await
    }
}

impl Topic {
    /// Takes over the cursor that an earlier owner left, with what it names.
    pub(crate) fn recover_compaction(&mut self, store: CursorStore, cursor: Cursor) {
        let (ledger, leftovers) = Compaction::named(&cursor);
        let (mark, summary) = (cursor.mark_delete(), Summary::of(&cursor));
        let mut compaction = Compaction::new(cursor, Durability::new(store, mark));
        compaction.compacted = ledger.zip(mark.position()).map(|(id, at)| self.compacted_at(id, at, summary));
        leftovers.iter().for_each(|ledger| self.delete_beside(*ledger));
        compaction.leftovers = leftovers;
        self.compaction = Some(Box::new(compaction));
    }

    fn compacted_at(&self, ledger: LedgerId, horizon: Position, summary: Summary) -> Compacted {
        let client = self.base.env.managed_ledgers.ledgers.clone();
        let compacted =
            Compacted::new(client, self.base.env.config.password.clone(), ledger, horizon, summary);
        let expired =
            self.base.log.stored().ok().and_then(|ml| parse_position(ml.property(EXPIRED_PROPERTY)?));
        expired.into_iter().for_each(|last| compacted.expire(last));
        compacted
    }

    /// Hides the compacted entries up to this one, also in the ledger that is about to replace the present one.
    pub(crate) fn expire_compacted(&mut self, last: Position) {
        let (Some(compaction), Ok(ml)) = (self.compaction.as_deref(), self.base.log.stored_mut()) else {
            return;
        };
        ml.note_property(EXPIRED_PROPERTY, Some(last.to_string()));
        compaction.compacted.iter().for_each(|compacted| compacted.expire(last));
        if let Some(Running { stage: Stage::Publishing { next, .. }, .. }) = &compaction.running {
            next.expire(last);
        }
    }

    /// What the records of this topic's compacted ledgers say, but for how far they go.
    pub(crate) fn compacted_options(&self) -> LedgerOptions {
        let anywhere = Position { ledger_id: LedgerId(0), entry_id: EntryId::ZERO };
        options(&self.base.env.config, &self.base.name, anywhere, self.base.partition)
    }

    /// Deletes a ledger without waiting. If that fails, it is still named as a leftover.
    fn delete_beside(&self, ledger: LedgerId) {
        let (client, topic) = (self.base.env.managed_ledgers.ledgers.clone(), self.base.name.clone());
        let of = self.compacted_options();
        tokio::spawn(async move {
            if let Err(error) = job::delete(&client, ledger, &of).await {
                tracing::warn!(%topic, %ledger, %error, "delete a compacted ledger; it is tried again later");
            }
        });
    }

    /// Has a cursor from here on, so that nothing is trimmed before it was compacted.
    async fn ensure_compaction(&mut self) -> Result<(), TopicError> {
        if self.compaction.is_none() {
            let failed = |error: CursorError| TopicError::Metadata(error.to_string());
            let ml = self.base.log.stored()?;
            let cursor = Cursor::new(ml.ledgers().earliest());
            let (env, config, name) = (&self.base.env.managed_ledgers, &self.base.env.config, ml.name());
            let snapshot = cursor.snapshot();
            match CursorStore::create(env, config, name, CURSOR, snapshot, Default::default()).await {
                Ok(store) => {
                    let durability = Durability::new(store, cursor.mark_delete());
                    self.compaction = Some(Box::new(Compaction::new(cursor, durability)));
                }
                Err(CursorError::Exists(_)) => {
                    let (store, cursor, _) = take_up_cursor(&mut self.base, CURSOR).await?;
                    self.recover_compaction(store, cursor);
                }
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(())
    }

    /// Begins a compaction of everything that is durable now and older than the minimum lag.
    pub(crate) async fn compact(&mut self) -> Result<(), TopicError> {
        let log = self.base.by_age()?;
        let lag_ms = self.base.policies.cleanup().compaction.map_or(0, |rules| rules.lag_ms_min);
        let to = log.last_older(log.list.next_after(log.list.earliest()), lag_ms).await?;
        if log.list.last_confirmed().is_some() {
            self.ensure_compaction().await?;
        }
        let horizon = self.compacted().map(|compacted| compacted.horizon());
        let Some(compaction) = self.compaction.as_deref_mut() else { return Ok(()) };
        if compaction.running.is_some() {
            return Err(TopicError::Exists("a compaction of the topic".into()));
        }
        if to <= horizon {
            compaction.last = CompactionStatus::succeeded();
            return Ok(());
        }
        self.compact_up_to(to).await
    }

    /// Begins a compaction of the log up to `to`, or with `None` a rewrite of the compacted ledger alone. None may be running.
    pub(crate) async fn compact_up_to(&mut self, to: Option<Position>) -> Result<(), TopicError> {
        let to = to.min(self.base.readable_up_to());
        let (cleanup, now_ms) = (self.base.policies.cleanup(), self.base.now_ms());
        if cleanup.compaction.is_some() {
            // A message that is compacted without an index can never get one.
            self.index_now().await?;
        }
        self.ensure_compaction().await?;
        if let (None, Some(index)) = (self.compacted(), &mut self.base.index) {
            // A compacted ledger reaches back to index 0, and the start must not move back there.
            index.move_start(self.base.log.stored_mut()?, None, Some(index.start()));
        }
        let (ml, former) = (self.base.log.stored()?, self.compacted());
        let (list, horizon) = (ml.ledgers(), former.as_ref().map(Compacted::horizon));
        let from = list.next_after(list.skip_expired(horizon.map_or(list.earliest(), MarkDelete::after)));
        let new = to.filter(|to| from <= *to);
        let Some(to) = new.or(horizon) else { return Ok(()) };
        let replaced_ms = former.as_ref().and_then(|former| former.summary().replaces_log_at_ms);
        let (tombstones_ms, replaces_log_at_ms) = match cleanup.compaction {
            Some(rules) => {
                // A compaction by Pulsar's rules has dropped tombstones that only the log still has.
                let lacks_tombstones = list.first_position().is_some_and(|first| Some(first) <= horizon);
                let at_ms = if lacks_tombstones { now_ms.saturating_add(rules.tombstones_ms) } else { 0 };
                (rules.tombstones_ms, replaced_ms.or(Some(at_ms)))
            }
            None if new.is_none() => (u64::MAX, replaced_ms),
            None => (0, None),
        };
        let env = self.base.env.clone();
        let Some(compaction) = self.compaction.as_deref_mut() else { return Err(TopicError::closed()) };
        assert!(compaction.running.is_none(), "a topic has one compaction at a time");
        compaction.next_serial += 1;
        let job = Job {
            serial: compaction.next_serial,
            options: options(&env.config, &self.base.name, to, self.base.partition),
            client: env.managed_ledgers.ledgers,
            clock: env.environment.clock,
            topic: ml.reader(),
            converter: self.base.converter().clone(),
            expired: former.as_ref().and_then(Compacted::expired),
            former,
            from: if new.is_some() { from } else { after(to) },
            to,
            tombstones_ms,
            replaces_log_at_ms,
            locator: Locator::new(ml),
            ages: self.base.ages.clone(),
            now_ms,
            partition: self.base.partition,
            leftovers: compaction.leftovers.clone(),
            slots: env.compactions,
            keys_bytes_max: KEYS_BYTES_MAX,
            events: self.base.events.clone(),
            stop: Arc::default(),
        };
        let (serial, stop) = (job.serial, Arc::clone(&job.stop));
        tokio::spawn(job.run());
        compaction.running = Some(Running { serial, stop, stage: Stage::Reading });
        Ok(())
    }

    pub(crate) fn on_compaction(&mut self, Event { serial, what }: Event) {
        let (now, now_ms) = (self.base.now(), self.base.now_ms());
        let compaction = self.compaction.as_deref_mut();
        let ours = |compaction: &&mut Compaction| {
            compaction.running.as_ref().is_some_and(|running| running.serial == serial)
        };
        let Some(compaction) = compaction.filter(ours) else { return };
        match what {
            What::Began { ledger, go } => {
                compaction.leftovers = vec![ledger];
                let version = compaction.name(compaction.compacted.clone(), now);
                compaction.at(Stage::Recording { version, go });
            }
            What::Ended(Ok(done)) => self.publish_compacted(*done, now),
            What::Ended(Err(error)) => {
                tracing::warn!(topic = %self.base.name, error, "compaction failed; the topic is as it was");
                compaction.running = None;
                self.upkeep.retry_compaction(&self.base);
                compaction.counts.last_compaction_failed_timestamp = now_ms;
                compaction.last = CompactionStatus { status: CompactionState::Error, last_error: error };
                self.on_compaction_failed();
            }
        }
    }

    /// Has the cursor name the new ledger, and the former one as a leftover.
    fn publish_compacted(&mut self, done: Finished, now: Duration) {
        let next = self.compacted_at(done.ledger, done.horizon, done.summary);
        let list = self.base.log.ledgers();
        let Some(compaction) = self.compaction.as_deref_mut() else { return };
        compaction.cursor.ack_cumulative(done.horizon, None, list);
        assert!(
            compaction.cursor.mark_delete().covers(done.horizon),
            "the cursor has held the log up to {}",
            done.horizon
        );
        compaction.leftovers = compaction.compacted.iter().map(Compacted::ledger).collect();
        compaction.counts.last_compaction_removed_event_count = done.removed;
        compaction.counts.last_compaction_duration_time_in_mills = done.took.as_millis() as u64;
        let version = compaction.name(Some(next.clone()), now);
        compaction.at(Stage::Publishing { version, next });
    }

    /// The cursor became more durable: a compaction goes on, or readers get what it has left.
    pub(crate) fn on_compaction_stored(&mut self) {
        let now_ms = self.base.now_ms();
        let Some(compaction) = self.compaction.as_deref_mut() else { return };
        let durable = compaction.durability.durable_version();
        let Some(running) = &mut compaction.running else { return };
        match std::mem::replace(&mut running.stage, Stage::Writing) {
            Stage::Recording { version, go } if version <= durable => {
                // A job that has gone away meanwhile needs no permission.
                let _ = go.send(());
            }
            Stage::Publishing { version, next } if version <= durable => {
                compaction.running = None;
                compaction.last = CompactionStatus::succeeded();
                compaction.counts.last_compaction_succeed_timestamp = now_ms;
                let former = compaction.compacted.replace(next);
                if let Some(former) = former {
                    self.delete_beside(former.ledger());
                }
                self.subscriptions.wake();
                self.on_compacted();
            }
            waiting => running.stage = waiting,
        }
    }

    /// After each batch of events: begins the cursor's write if one is due, and a compaction if the policies ask for it.
    pub(crate) async fn keep_compaction(&mut self) {
        let now = self.base.now();
        if let Some(compaction) = self.compaction.as_deref_mut() {
            compaction.durability.write_if_due(
                &compaction.cursor,
                &Name::from(CURSOR),
                &self.base.events,
                now,
            );
        }
        if !self.base.policies.compacts() || !self.upkeep.takes_compaction(now) {
            return;
        }
        let begun = match Box::pin(self.ensure_compaction()).await {
            Ok(()) if self.exceeds_threshold() => Box::pin(self.compact()).await,
            Ok(()) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = begun {
            tracing::warn!(topic = %self.base.name, %error, "begin a compaction; it is tried again later");
            self.upkeep.retry_compaction(&self.base);
        }
    }

    /// A topic with Kafka's rules is not compacted from here: those rules include the threshold.
    fn exceeds_threshold(&self) -> bool {
        let policies = &self.base.policies;
        let Some(threshold) =
            policies.compaction_threshold.filter(|_| policies.cleanup().compaction.is_none())
        else {
            return false;
        };
        let idle = self.compaction.as_ref().filter(|compaction| compaction.running.is_none());
        let ml = self.base.log.stored();
        idle.zip(ml.ok())
            .is_some_and(|(compaction, ml)| ml.bytes_after(compaction.cursor.mark_delete()) > threshold)
    }

    pub(crate) fn compaction_status(&self) -> CompactionStatus {
        self.compaction.as_ref().map(|compaction| compaction.status()).unwrap_or_default()
    }

    /// Ends compaction, as deleting Pulsar's subscription of that name does: readers get the log as it is, and it is held no
    /// longer. `NotAllowed` while a policy asks for compaction.
    pub(crate) async fn end_compaction(&mut self) -> Result<(), TopicError> {
        if self.base.policies.compacts() {
            let reason = "the compaction threshold or cleanup.policy asks for it; remove that policy first";
            return Err(TopicError::NotAllowed(reason.into()));
        }
        self.forget_compacted().await?;
        let of = self.compacted_options();
        let Some(compaction) = self.compaction.as_deref_mut() else {
            return Err(TopicError::SubscriptionNotFound(CURSOR.into()));
        };
        compaction.delete(&self.base.env.managed_ledgers.ledgers, &of).await?;
        self.compaction = None;
        self.base.log.stored_mut()?.note_property(EXPIRED_PROPERTY, None);
        self.base.due.trim = true;
        Ok(())
    }

    /// Lets go of what was compacted: everything up to now is to go.
    pub(crate) async fn forget_compacted(&mut self) -> Result<(), TopicError> {
        let list = self.base.log.ledgers();
        let (Some(compaction), Some(last)) = (self.compaction.as_deref_mut(), list.last_confirmed()) else {
            return Ok(());
        };
        compaction.stop();
        compaction.cursor.ack_cumulative(last, None, list);
        let former = compaction.compacted.take();
        compaction.leftovers.extend(former.iter().map(Compacted::ledger));
        compaction.name(None, Duration::ZERO);
        compaction.durability.persist_now(&compaction.cursor).await?;
        let leftovers = compaction.leftovers.clone();
        leftovers.into_iter().for_each(|ledger| self.delete_beside(ledger));
        self.on_compacted();
        Ok(())
    }
}
