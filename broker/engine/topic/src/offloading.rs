//! Serves operators' requests about a topic's offloaded ledgers. The managed ledger does the offloading itself.

use std::collections::BTreeSet;

use magnetar_broker_log::managed_ledger::{LogChanges, ManagedLedger, OffloadStatus};
use magnetar_broker_log::offload::ObjectError;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::operation::Subject;
use crate::publishing::Deduplication;
use crate::stats::TopicStats;

pub(crate) fn describe(ml: &ManagedLedger, stats: &mut TopicStats) {
    let status = ml.offload_status();
    let offloaded = ml.ledgers().iter().filter(|(_, info)| info.is_offloaded());
    stats.offloaded_storage_size = offloaded.map(|(_, info)| info.closed_size()).sum();
    stats.last_offload_ledger_id = status.last_ledger.map_or(0, |id| id.0);
    stats.last_offload_success_time_stamp = status.succeeded_ms;
    stats.last_offload_failure_time_stamp = status.failed_ms;
}

impl Handle {
    /// Starts the upload of the closed ledgers before `before`, and returns without waiting.
    #[magnetar_common::boxed]
    pub async fn offload(&self, before: LedgerId) -> Result<(), TopicError> {
        if self.name().parse().is_ok_and(|name| crate::policies::offload::stays_on_bookies(&name)) {
            return Err(TopicError::NotAllowed("a system topic is never offloaded".into()));
        }
        self.run_sync(move |topic| {
            let tier = topic.state.env.tier.clone();
            let store = topic.state.policies.offload().store.as_deref();
            let chosen =
                tier.ok_or(ObjectError::NoStore).and_then(|tier| tier.for_offloading(store).map(drop));
            chosen.map_err(|error| TopicError::Invalid(error.to_string()))?;
            let ml = topic.state.log.stored_mut()?;
            if ml.offload_status().requested.is_some() {
                return Err(TopicError::Exists("a running offload of the topic".into()));
            }
            ml.request_offload(before);
            topic.state.due.trim = true;
            Ok(())
        })
        .await
    }

    /// Returns the ledgers that are stored only in an object store.
    #[magnetar_common::boxed]
    pub async fn released_ledgers(&self) -> Result<BTreeSet<LedgerId>, TopicError> {
        self.run_sync(|topic| {
            let ledgers = topic.state.log.stored().into_iter().flat_map(|ml| ml.ledgers().iter());
            Ok(ledgers.filter(|(_, info)| info.is_released()).map(|(id, _)| id).collect())
        })
        .await
    }

    /// Returns the progress of offloading, and the first entry that is not in an object store.
    #[magnetar_common::boxed]
    pub async fn offload_status(&self) -> Result<(OffloadStatus, Position), TopicError> {
        self.run_sync(|topic| {
            let ml = topic.state.log.stored()?;
            let first =
                ml.ledgers().iter().find(|(_, info)| !info.is_offloaded() && info.entries() != Some(0));
            let first = first.map_or(ml.latest().next_position(), |(id, _)| Position::new(id, EntryId::ZERO));
            Ok((ml.offload_status(), first))
        })
        .await
    }

    /// Removes a ledger whose only copy is in an object store, so that subscriptions continue after it. Its messages
    /// are lost.
    #[magnetar_common::boxed]
    pub async fn give_up_ledger(&self, ledger: LedgerId, force: bool) -> Result<(), TopicError> {
        let give_up = self.run_sync(move |topic| {
            let unreadable = topic.state.env.tier.clone().map(|tier| tier.unreadable()).unwrap_or_default();
            let ml = topic.state.log.stored_mut()?;
            if !ml.ledgers().get(ledger).is_some_and(|info| info.is_released()) {
                let reason = format!(
                    "ledger {ledger} is not a ledger of the topic that is \
                     stored only in an object store"
                );
                return Err(TopicError::Invalid(reason));
            }
            if !force && !unreadable.contains(&(ml.name().to_owned(), ledger)) {
                let reason = format!(
                    "no reader has found ledger {ledger} missing or damaged; \
                     pass --force to drop its messages anyway"
                );
                return Err(TopicError::Invalid(reason));
            }
            if !ml.give_up(ledger) {
                return Err(TopicError::NotReady("the topic is being trimmed or backed up; retry".into()));
            }
            tracing::warn!(topic = ml.name(), %ledger, "an operator has given this ledger up; \
                its messages are skipped");
            Ok(())
        });
        give_up.await?;
        // The check first waits until the record is written.
        self.check_owner().await
    }
}

impl Topic {
    /// Keeps the entries on the bookies that the next owner reads before it accepts a message, so that publishing never
    /// needs the object store. If deduplication delays the release of a ledger, its next snapshot comes early.
    pub(crate) fn keep_log_for_recovery(&mut self) {
        let state = &mut self.state;
        let deduplication = self.publishing.deduplication().map(Deduplication::durable_mark_delete);
        let is_recovering = state.lacks_producers() && state.operations.has(&Subject::Producers);
        let producers = is_recovering.then(|| state.log.ledgers().earliest());
        let queues = self.subscriptions.slowest_refusing_queue();
        let needed =
            [deduplication, state.transactions_mark(), producers, queues].into_iter().flatten().min();
        let now = state.now();
        if state.log.stored_mut().is_ok_and(|ml| ml.keep_on_bookies(needed))
            && queues.is_none_or(|queue| deduplication < Some(queue))
            && let Some(deduplication) = self.publishing.deduplication_mut()
        {
            deduplication.hasten_snapshot(now);
        }
    }
}
