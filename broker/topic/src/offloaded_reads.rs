//! Reads offloaded entries for requests outside the topic's task, so that a slow object store does not hold up publishing.

use std::ops::ControlFlow;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::{LedgerList, MlReader};
use magnetar_proto_base::ids::Position;

use crate::actor::Topic;
use crate::compaction::Compacted;
use crate::delivery::Finder;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::request::{Name, SeekTarget, StartPosition};
use crate::upkeep::millis;

/// Returns whether some ledger is only in an object store.
pub(crate) fn has_released(list: &LedgerList) -> bool {
    list.iter().any(|(_, info)| info.is_released())
}

impl Topic {
    /// Returns a reader of the log if the entry at `position` is only in an object store.
    fn reader_of_released(&self, position: Position) -> Option<MlReader> {
        let ml = self.base.log.stored().ok()?;
        ml.ledgers().get(position.ledger_id)?.is_released().then(|| ml.reader())
    }

    /// Returns a snapshot of the log if some ledger is only in an object store.
    pub(crate) fn offloaded_log(&self) -> Option<(LedgerList, MlReader)> {
        let ml = self.base.log.stored().ok()?;
        has_released(ml.ledgers()).then(|| (ml.ledgers().clone(), ml.reader()))
    }

    /// Returns a search for the first entry published at or after `unix_ms`, if some ledger is only in an object store.
    fn offloaded_search(
        &self,
        unix_ms: u64,
        compacted: Option<Compacted>,
    ) -> Option<BoxFuture<'static, Result<StartPosition, TopicError>>> {
        let (list, reader) = self.offloaded_log()?;
        let end = list.next_after(self.base.stable_mark());
        let search = async move {
            // The compacted ledger may have older entries than the log.
            if let Some(compacted) = compacted
                && let Some(position) = compacted.find_by_time(unix_ms).await?
            {
                return Ok::<_, TopicError>(StartPosition::At { position, ack_set: Vec::new() });
            }
            let found = Finder::from_snapshot(&list, reader).find_by_time(unix_ms).await?;
            let position = found.map_or(end, |found| found.min(end));
            Ok(StartPosition::At { position, ack_set: Vec::new() })
        };
        Some(search.boxed())
    }
}

impl Handle {
    /// Runs a request that reads the entry which `locate` names. An offloaded entry is first fetched into the broker's cache.
    pub(crate) async fn run_reading<T: Send + 'static>(
        &self,
        locate: impl FnOnce(&Topic) -> Option<Position> + Send + 'static,
        request: impl for<'a> FnOnce(&'a mut Topic) -> BoxFuture<'a, Result<T, TopicError>> + Send + 'static,
    ) -> Result<T, TopicError> {
        let attempt = self.run(move |topic| {
            let position = locate(&*topic);
            let reader = position.and_then(|position| topic.reader_of_released(position));
            async move {
                match position.zip(reader) {
                    Some((position, reader)) => Ok(ControlFlow::Continue((position, reader, request))),
                    None => request(topic).await.map(ControlFlow::Break),
                }
            }
            .boxed()
        });
        let (position, reader, request) = match attempt.await? {
            ControlFlow::Continue(deferred) => deferred,
            ControlFlow::Break(outcome) => return Ok(outcome),
        };
        reader
            .read(position, 1, 1, position)
            .await
            .map_err(|error| TopicError::Persistence(error.to_string()))?;
        self.run(request).await
    }

    /// Turns the time of a seek into a position, if the search may have to read from an object store.
    pub(crate) async fn resolve_seek(
        &self,
        subscription: Name,
        target: SeekTarget,
    ) -> Result<SeekTarget, TopicError> {
        let SeekTarget::PublishTime(unix_ms) = target else { return Ok(target) };
        let search = self.run_sync(move |topic| {
            let compacted = topic.compacted().filter(|_| topic.subscriptions.reads_compacted(&subscription));
            Ok(topic.offloaded_search(unix_ms, compacted))
        });
        let Some(search) = search.await? else { return Ok(target) };
        Ok(SeekTarget::Id(search.await?))
    }

    /// Turns the rollback of a new reader into a position, if the search may have to read from an object store.
    pub(crate) async fn resolve_rollback(
        &self,
        subscription: String,
        rollback: Duration,
    ) -> Result<Option<StartPosition>, TopicError> {
        let search = self.run_sync(move |topic| {
            if topic.subscriptions.contains(&subscription) {
                return Ok(None);
            }
            Ok(topic.offloaded_search(topic.base.now_ms().saturating_sub(millis(rollback)), None))
        });
        let Some(search) = search.await? else { return Ok(None) };
        search.await.map(Some)
    }
}
