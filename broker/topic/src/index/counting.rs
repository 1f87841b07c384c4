//! Builds a topic's index by counting its stored messages, and recovers the index after a load.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_log::managed_ledger::{Indexes, LogChanges, ManagedLedger, MlError};
use magnetar_proto_base::ids::LedgerId;
use tokio::sync::watch;

use super::idempotence::Producers;
use super::ledger_view::LedgerView;
use super::tail::Tail;
use super::{Bounds, Index, Locator};
use crate::actor::Topic;
use crate::base::Base;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::operation::{OPERATION_TIMEOUT, Operation, Subject};

/// Maximum bytes that are counted while publishing is paused. More are counted in the background,
/// followed by the entries that arrived meanwhile.
const INLINE_COUNT_BYTES_MAX: u64 = 4 << 20;

/// Producers may write as fast as the counting reads, so from this round on publishing is paused until everything is
/// counted. Offloaded ledgers are never counted that way.
const ROUNDS: usize = 8;

/// The index ranges of the fully counted ledgers, each numbered from 0.
pub(crate) type LedgerIndexes = BTreeMap<LedgerId, Indexes>;

impl Handle {
    /// Indexes the topic if necessary, and returns a watch of its index bounds that is updated until the
    /// topic closes. Returns `NotReady` while another caller is indexing. Cancel-safe: indexing continues.
    #[magnetar_common::boxed]
    pub async fn index(&self) -> Result<watch::Receiver<Bounds>, TopicError> {
        let claim = |topic: &mut Topic| match topic.bounds() {
            Some(bounds) => Ok(Ok(bounds)),
            None => Ok(Err(Arc::clone(&topic.counting).try_lock_owned())),
        };
        let mut known = self.run_sync(claim).await?;
        if matches!(known, Err(Err(_))) {
            // The other caller's operation is probably the last one that it needs.
            known = self.operate(Subject::Other, async move |operation| operation.step(claim).await).await?;
        }
        let turn = match known {
            Ok(bounds) => return Ok(bounds),
            Err(turn) => turn.map_err(|_| busy())?,
        };
        let topic = self.clone();
        tokio::spawn(async move { (topic.count().await, turn).0 }).await.map_err(|_| busy())?
    }

    async fn count(&self) -> Result<watch::Receiver<Bounds>, TopicError> {
        let mut counted = LedgerIndexes::new();
        let mut round = 0;
        loop {
            round += 1;
            let known = counted.clone();
            let is_last = round >= ROUNDS;
            let attempt =
                self.operate(Subject::Other, async move |operation| operation.index(known, is_last).await);
            let left = match attempt.await? {
                Ok(bounds) => return Ok(bounds),
                Err(left) => left,
            };
            for view in left {
                match view.count().await {
                    Ok(indexes) => _ = counted.insert(view.id, indexes),
                    Err(error) if is_last => return Err(error),
                    // The ledger may have been deleted.
                    Err(_) => {}
                }
            }
        }
    }
}

/// The bounds of an index, or the ledgers that must first be counted outside an operation.
type Indexed = Result<watch::Receiver<Bounds>, Vec<LedgerView>>;

impl Operation {
    /// Indexes the topic if necessary, and pauses publishing while it counts. If ledgers are offloaded, it counts
    /// in the background for a later call, and returns `NotReady`.
    #[magnetar_common::boxed]
    pub(crate) async fn index_now(&self) -> Result<(), TopicError> {
        let claim = self.step(|topic| {
            topic
                .base
                .index
                .is_none()
                .then(|| Arc::clone(&topic.counting).try_lock_owned())
                .transpose()
                .map_err(|_| busy())
        });
        let Some(mut counted) = claim.await? else { return Ok(()) };
        let Err(left) = self.index(LedgerIndexes::clone(&counted), true).await? else {
            counted.clear();
            return Ok(());
        };
        tokio::spawn(async move {
            for view in left {
                // The next call tries this ledger again, unless it has been deleted.
                let Ok(indexes) = view.count().await else { break };
                counted.insert(view.id, indexes);
            }
        });
        Err(busy())
    }

    /// Indexes the topic, or returns the uncounted ledgers if they are large or offloaded. First
    /// closes the current ledger, so that no ledger is only partly stamped.
    #[magnetar_common::boxed]
    async fn index(&self, mut counted: LedgerIndexes, is_last: bool) -> Result<Indexed, TopicError> {
        // An operation whose requester has timed out may have indexed the topic since this one was queued.
        if let Some(bounds) = self.step(|topic| Ok(topic.bounds())).await? {
            return Ok(Ok(bounds));
        }
        self.pause_for_metadata_write().await?;
        let failure = "could not close the topic's ledger to assign offsets";
        let uncounted = self.until(OPERATION_TIMEOUT, failure, |topic| {
            let ml = topic.base.log.stored_mut()?;
            let is_closed = ml.uncounted().is_empty() || ml.try_close_ledger().map_err(not_ready)?;
            let view = |id| Some((LedgerView::of(ml, id)?, ml.ledgers().get(id)?.clone()));
            Ok(is_closed.then(|| Vec::from_iter(ml.uncounted().into_iter().filter_map(view))))
        });
        let mut left = uncounted.await?;
        left.retain(|(view, _)| !counted.contains_key(&view.id));
        let bytes: u64 = left.iter().map(|(_, info)| info.closed_size()).sum();
        if left.iter().any(|(_, info)| info.is_released()) || (bytes > INLINE_COUNT_BYTES_MAX && !is_last) {
            return Ok(Err(left.into_iter().map(|(view, _)| view).collect()));
        }
        for (view, _) in left {
            counted.insert(view.id, view.count().await?);
        }
        let outcome = self.store_index(counted).await;
        self.step(|topic| {
            topic.is_indexing = false;
            // Only a new load brings the topic in line with a ledger list that is indexed.
            topic.fail_on_error(outcome.clone());
            outcome?;
            topic.publish_bounds();
            topic.bounds().map(Ok).ok_or_else(TopicError::closed)
        })
        .await
    }

    async fn store_index(&self, counted: LedgerIndexes) -> Result<(), TopicError> {
        let begin = self.record(move |topic| {
            let ml = topic.base.log.stored_mut()?;
            ml.record_indexes(placed_in_order(ml, &counted));
            // The cached entries have no indexes.
            topic.base.cache.clear();
            topic.upkeep.on_indexed(&topic.base);
            topic.take_up_index()?.producers = Some(Producers::default());
            topic.is_indexing = true;
            let ml = topic.base.log.stored()?;
            let expired = ml.ledgers().expired().and_then(|last| Some((last, Locator::new(ml)?)));
            Ok((topic.base.unlocated_transactions(), expired, topic.first_review()))
        });
        let (transactions, expired, review) = begin.await?;
        if let Some(search) = transactions {
            let found = search.run().await?;
            let note = self.step(|topic| {
                topic.base.set_first_indexes(found);
                Ok(())
            });
            note.await?;
        }
        // The entries that expired before the topic was indexed have indexes, but must not be read.
        if let Some((last, locator)) = expired {
            let end_index = locator.locate(last, None).await?.end_index;
            let skip = self.step(move |Topic { base, .. }| {
                let index = base.index.as_mut().ok_or_else(TopicError::closed)?;
                index.move_start(base.log.stored_mut()?, Some(end_index), None);
                Ok(())
            });
            skip.await?;
        }
        self.resume_publishing().await?;
        // The log may hold expired entries for a subscription, which a reader by index must not see.
        let Some(review) = review else { return Ok(()) };
        let reviewed = review.run(&self.clock).await;
        self.step(|topic| {
            topic.on_first_review(reviewed);
            Ok(())
        })
        .await
    }
}

impl Topic {
    fn bounds(&self) -> Option<watch::Receiver<Bounds>> {
        self.base.index.as_ref().filter(|_| !self.is_indexing).map(|index| index.bounds.subscribe())
    }

    /// Restores the index when a topic is opened. Finds the index ranges of the ledgers that were recovered
    /// or that another system wrote.
    pub(crate) async fn recover_index(&mut self) -> Result<(), TopicError> {
        let Ok(ml) = self.base.log.stored_mut() else { return Ok(()) };
        let Some(mut next) = ml.ledgers().next_index() else { return Ok(()) };
        let mut found = LedgerIndexes::new();
        for view in Vec::from_iter(ml.uncounted().into_iter().filter_map(|id| LedgerView::of(ml, id))) {
            let indexes = match view.stamped().await?.filter(|indexes| indexes.first >= next) {
                Some(stamped) => stamped,
                None => view.count().await?,
            };
            next = placed(indexes, next).end;
            found.insert(view.id, indexes);
        }
        if !found.is_empty() {
            ml.index(placed_in_order(ml, &found)).await.map_err(not_ready)?;
        }
        self.take_up_index().map(drop)
    }

    fn take_up_index(&mut self) -> Result<&mut Index, TopicError> {
        assert!(self.base.index.is_none(), "a topic must not replace the index that its readers watch");
        let ml = self.base.log.stored()?;
        let is_compacted = self.compacted().is_some();
        let mut index = Index::new(ml, Tail::new(&self.base));
        // Readers see nothing until the open transactions are located.
        index.set_unstable_from(self.base.unstable_from.map(|_| 0));
        index.publish(index.current_bounds(ml.ledgers(), is_compacted));
        Ok(self.base.index.insert(Box::new(index)))
    }
}

/// Shifts an index range that was counted from 0 so that it starts at `next`. A stamped range is already
/// absolute.
fn placed(indexes: Indexes, next: u64) -> Indexes {
    if indexes.is_stamped { indexes } else { Indexes { first: next, end: next + indexes.end, ..indexes } }
}

fn placed_in_order(ml: &ManagedLedger, found: &LedgerIndexes) -> Vec<(LedgerId, Indexes)> {
    let mut next = ml.ledgers().next_index().unwrap_or(0);
    let place = |id| {
        let indexes = placed(found[&id], next);
        next = indexes.end;
        (id, indexes)
    };
    ml.uncounted().into_iter().map(place).collect()
}

fn busy() -> TopicError {
    TopicError::NotReady(
        "the topic's stored messages are being counted to assign offsets; retry later".into(),
    )
}

fn not_ready(error: MlError) -> TopicError {
    TopicError::NotReady(format!("could not index the topic: {error}"))
}

impl Base {
    /// Makes `first` the index of the first message of an indexed topic that has never had one.
    pub(crate) fn start_index_at(&mut self, first: u64) -> Result<(), TopicError> {
        let ml = self.log.stored_mut()?;
        let index = self.index.as_mut().ok_or_else(TopicError::closed)?;
        index.end = first;
        index.move_start(ml, Some(first), Some(first));
        ml.record_first_index(first);
        Ok(())
    }
}
