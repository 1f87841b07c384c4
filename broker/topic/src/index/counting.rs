//! Builds a topic's index by counting its stored messages, and recovers the index and the idempotent
//! producers after a load.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use magnetar_broker_log::managed_ledger::{Indexes, ManagedLedger, MlError, RESTORED_END_PROPERTY};
use magnetar_proto_base::ids::LedgerId;
use tokio::sync::watch;

use super::idempotence::Producers;
use super::ledger_view::LedgerView;
use super::replay::{Replay, Span};
use super::{Bounds, Index, Locator, saved};
use crate::actor::Topic;
use crate::base::Base;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::rates::Counter;

/// Maximum bytes that are counted while the topic's task is blocked. More are counted in the background,
/// followed by the entries that arrived meanwhile.
const INLINE_COUNT_BYTES_MAX: u64 = 4 << 20;

/// Producers may write as fast as the counting reads, so from this round on the topic is blocked until everything is
/// counted. Offloaded ledgers are never counted that way.
const ROUNDS: usize = 8;

/// The index ranges of the fully counted ledgers, each numbered from 0.
pub(crate) type LedgerIndexes = BTreeMap<LedgerId, Indexes>;

impl Handle {
    /// Indexes the topic if necessary, and returns a watch of its index bounds that is updated until the
    /// topic closes. Returns `NotReady` while another caller is indexing. Cancel-safe: indexing continues.
    #[magnetar_common::boxed]
    pub async fn index(&self) -> Result<watch::Receiver<Bounds>, TopicError> {
        let known = self.run_sync(|topic| match &topic.base.index {
            Some(index) => Ok(Ok(index.bounds.subscribe())),
            None => Ok(Err(Arc::clone(&topic.counting).try_lock_owned())),
        });
        let turn = match known.await? {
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
            let left =
                match self.run(move |topic| topic.index_for_reader(known, round >= ROUNDS).boxed()).await? {
                    Ok(bounds) => return Ok(bounds),
                    Err(left) => left,
                };
            for view in left {
                match view.count().await {
                    Ok(indexes) => _ = counted.insert(view.id, indexes),
                    Err(error) if round >= ROUNDS => return Err(error),
                    // The ledger may have been deleted.
                    Err(_) => {}
                }
            }
        }
    }
}

impl Topic {
    /// Indexes the topic if necessary, and blocks the topic's task while it counts. If ledgers are offloaded, it counts
    /// in the background for a later call, and returns `NotReady`.
    pub(crate) async fn index_now(&mut self) -> Result<(), TopicError> {
        if self.base.index.is_some() {
            return Ok(());
        }
        let mut counted = Arc::clone(&self.counting).try_lock_owned().map_err(|_| busy())?;
        let known = LedgerIndexes::clone(&counted);
        let Err(left) = self.begin_index(known, true).await? else {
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

    /// Indexes the topic like [`Self::begin_index`], and then applies its retention. The log may hold expired
    /// entries for a subscription, which a reader by index must not see.
    async fn index_for_reader(
        &mut self,
        counted: LedgerIndexes,
        is_last: bool,
    ) -> Result<Result<watch::Receiver<Bounds>, Vec<LedgerView>>, TopicError> {
        let indexed = self.begin_index(counted, is_last).await?;
        if indexed.is_ok() {
            self.clean_before_serving().await;
        }
        Ok(indexed)
    }

    /// Indexes the topic, or returns the uncounted ledgers if they are large or offloaded. First
    /// closes the current ledger, so that no ledger is only partly stamped.
    async fn begin_index(
        &mut self,
        mut counted: LedgerIndexes,
        is_last: bool,
    ) -> Result<Result<watch::Receiver<Bounds>, Vec<LedgerView>>, TopicError> {
        self.base.log.stored()?;
        self.finish_appends().await;
        if !self.publishing.is_settled() {
            return Err(TopicError::NotReady(
                "cannot assign offsets while published messages are still being stored; retry later".into(),
            ));
        }
        let ml = self.base.log.stored_mut()?;
        if !ml.uncounted().is_empty() {
            ml.close_ledger().await.map_err(not_ready)?;
        }
        let left = ml.uncounted().into_iter().filter(|id| !counted.contains_key(id));
        let left: Vec<_> = left.filter_map(|id| LedgerView::of(ml, id)).collect();
        let bytes: u64 = left.iter().filter_map(|view| Some(ml.ledgers().get(view.id)?.closed_size())).sum();
        let needs_objects =
            left.iter().any(|view| ml.ledgers().get(view.id).is_some_and(|info| info.is_released()));
        if needs_objects || (bytes > INLINE_COUNT_BYTES_MAX && !is_last) {
            return Ok(Err(left));
        }
        for view in left {
            counted.insert(view.id, view.count().await?);
        }
        if let Err(error) = record(ml, &counted).await {
            // The ledger list is now indexed but the topic is not, so the topic must be reloaded.
            self.base.fail(&error.to_string());
            return Err(error);
        }
        // The cached entries have no indexes.
        self.base.cache.clear();
        self.upkeep.on_indexed(&self.base);
        let index = self.take_up_index()?;
        index.producers = Some(Producers::default());
        let bounds = index.bounds.subscribe();
        if let Err(error) = self.base.locate_open_transactions().await {
            // Readers by index would see nothing until these transactions end.
            self.base.fail(&error.to_string());
            return Err(error);
        }
        self.skip_expired_indexes().await?;
        self.publish_bounds();
        Ok(Ok(bounds))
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
            record(ml, &found).await?;
        }
        self.take_up_index().map(drop)
    }

    /// Moves the log start past the entries that expired before the topic was indexed. They have indexes but
    /// must not be read.
    async fn skip_expired_indexes(&mut self) -> Result<(), TopicError> {
        let ml = self.base.log.stored_mut()?;
        let (Some(last), Some(locator)) = (ml.ledgers().expired(), Locator::new(ml)) else { return Ok(()) };
        let end_index = locator.locate(last, None).await?.end_index;
        if let Some(index) = &mut self.base.index {
            index.move_start(ml, Some(end_index), None);
        }
        Ok(())
    }

    fn take_up_index(&mut self) -> Result<&mut Index, TopicError> {
        let ml = self.base.log.stored()?;
        let is_compacted = self.compacted().is_some();
        let mut index = Index::new(ml, Counter::new(self.base.now()));
        // Readers see nothing until the open transactions are located.
        index.set_unstable_from(self.base.unstable_from.map(|_| 0));
        index.settle(ml.ledgers(), is_compacted);
        Ok(self.base.index.insert(Box::new(index)))
    }
}

/// Shifts an index range that was counted from 0 so that it starts at `next`. A stamped range is already
/// absolute.
fn placed(indexes: Indexes, next: u64) -> Indexes {
    if indexes.is_stamped { indexes } else { Indexes { first: next, end: next + indexes.end, ..indexes } }
}

async fn record(ml: &mut ManagedLedger, found: &LedgerIndexes) -> Result<(), TopicError> {
    let mut next = ml.ledgers().next_index().unwrap_or(0);
    let place = |id| {
        let indexes = placed(found[&id], next);
        next = indexes.end;
        (id, indexes)
    };
    ml.index(ml.uncounted().into_iter().map(place).collect()).await.map_err(not_ready)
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
    /// Durably makes `first` the index of the first message of an indexed topic that has never had one.
    pub(crate) async fn start_index_at(&mut self, first: u64) -> Result<(), TopicError> {
        let ml = self.log.stored_mut()?;
        let index = self.index.as_mut().ok_or_else(TopicError::closed)?;
        index.end = first;
        index.move_start(ml, Some(first), Some(first));
        let started = ml.start_indexes_at(first).await.map_err(not_ready);
        started.inspect_err(|error| self.fail(&error.to_string()))
    }

    /// Recovers the idempotent producers from the newest snapshot and the batches after it. Must run before
    /// the first producer is accepted.
    pub(crate) async fn recover_producers(&mut self) -> Result<(), TopicError> {
        let Some(index) = self.index.as_mut().filter(|index| index.producers.is_none()) else {
            return Ok(());
        };
        let ml = self.log.stored_mut()?;
        let first =
            ml.ledgers().iter().find_map(|(_, info)| info.indexes).map_or(index.end, |indexes| indexes.first);
        // Ignore an outdated saved state. A broker version that does not maintain it may have deleted batches
        // that followed it.
        let (saved_at, saved) = saved::read(ml).filter(|(at, _)| *at >= first).unwrap_or_default();
        // The saved state takes the place of the ledgers that only an object store has.
        let released_end = saved::released_end(ml).filter(|end| saved_at >= *end);
        let first = released_end.unwrap_or(first);
        let last = LedgerView::at(ml, u64::MAX)
            .filter(|(_, indexes)| released_end.is_none_or(|end| indexes.end > end));
        index.snapshot_at = newest_snapshot(last).await?;
        let from = index.snapshot_at.map_or(index.end, |at| at.max(first));
        // The log may lack consumed ledgers, and the saved state has only the latest producers, so both are needed.
        let mut replay = Replay::default();
        if index.snapshot_at.is_some_and(|at| at < first) {
            replay.note_gap();
        }
        replay.read(Span::of(ml, from..saved_at)).await?;
        replay.producers.update_from(saved);
        replay.read(Span::of(ml, from.max(saved_at)..index.end)).await?;
        index.since_snapshot = (replay.entries, replay.bytes);
        let mut producers = replay.producers;
        // A producer numbers its batches for each topic, so those of the original say nothing about a copy.
        let copied =
            ml.property(RESTORED_END_PROPERTY).and_then(|text| text.strip_suffix(" copy")?.parse().ok());
        if let Some(end) = copied {
            producers.forget_before(end);
        }
        index.producers = Some(producers);
        Ok(())
    }
}

async fn newest_snapshot(last: Option<(LedgerView, Indexes)>) -> Result<Option<u64>, TopicError> {
    let Some((last, indexes)) = last else { return Ok(None) };
    let stamp = last.stamp(last.last()).await?.filter(|_| indexes.is_stamped);
    Ok(stamp.and_then(|(first, stamp)| first.checked_sub(stamp.since_snapshot?)))
}
