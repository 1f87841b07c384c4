//! Builds a topic's index from the tallies of its ledgers, and recovers the index after a load.

use magnetar_broker_log::managed_ledger::{LogChanges, MlError};
use magnetar_proto_base::ids::LedgerId;
use tokio::sync::watch;

use super::idempotence::Producers;
use super::ledger_view::LedgerView;
use super::tail::Tail;
use super::{Bounds, Index, Locator};
use crate::actor::Topic;
use crate::compaction::{Compacted, RESERVED_INDEXES_PROPERTY};
use crate::counting::{Counter, read_tally};
use crate::error::TopicError;
use crate::handle::Handle;
use crate::operation::{OPERATION_TIMEOUT, Operation, Subject};
use crate::state::TopicState;

/// The reads that must precede a topic's first index. Publishing goes on meanwhile.
struct Preparation {
    counter: Counter,
    /// The ledgers that an earlier release or Apache Pulsar has written, with their numbers of entries.
    uncounted: Vec<(LedgerId, u64)>,
    has_offloaded: bool,
    compacted: Option<Compacted>,
}

/// The indexes before those of the log, which the messages of a compacted ledger get.
#[derive(Clone, Copy, Default)]
struct Reservation {
    compacted: Option<LedgerId>,
    indexes: u64,
}

impl Preparation {
    async fn run(self) -> Result<Reservation, TopicError> {
        if self.uncounted.is_empty() && self.compacted.is_none() {
            return Ok(Reservation::default());
        }
        let mut scan = self.counter.try_scan().ok_or_else(busy)?;
        for (id, entries) in self.uncounted {
            scan.tally(id, entries).await?;
        }
        let Some(compacted) = self.compacted else { return Ok(Reservation::default()) };
        Ok(Reservation { compacted: Some(compacted.ledger()), indexes: compacted.count_offsets().await? })
    }
}

impl Handle {
    /// Indexes the topic if necessary, and returns a watch of its index bounds that is updated until the topic closes.
    /// Returns `NotReady` while another caller counts old ledgers. Cancel-safe: indexing continues.
    #[magnetar_common::boxed]
    pub async fn index(&self) -> Result<watch::Receiver<Bounds>, TopicError> {
        let look = self.run_sync(|topic| match topic.bounds() {
            Some(bounds) => Ok(Ok(bounds)),
            None => topic.prepare_index().map(Err),
        });
        let preparation = match look.await? {
            Ok(bounds) => return Ok(bounds),
            Err(preparation) => preparation,
        };
        let topic = self.clone();
        let indexing = tokio::spawn(async move {
            let reservation = preparation.run().await?;
            topic.operate(Subject::Other, async move |operation| operation.index(reservation).await).await
        });
        indexing.await.map_err(|_| busy())?
    }
}

impl Operation {
    /// Indexes the topic if necessary. If offloaded ledgers must be counted first, it does that in the background for a
    /// later call, and returns `NotReady`.
    #[magnetar_common::boxed]
    pub(crate) async fn index_now(&self) -> Result<(), TopicError> {
        let look = self.step(|topic| topic.state.index.is_none().then(|| topic.prepare_index()).transpose());
        let Some(preparation) = look.await? else { return Ok(()) };
        if preparation.has_offloaded {
            tokio::spawn(preparation.run());
            return Err(busy());
        }
        self.index(preparation.run().await?).await.map(drop)
    }

    /// Indexes the topic without reading its messages. First closes the current ledger, so that the stamps of a ledger
    /// all have an index or all lack one.
    #[magnetar_common::boxed]
    async fn index(&self, reservation: Reservation) -> Result<watch::Receiver<Bounds>, TopicError> {
        // Another operation may have indexed the topic since this one was queued.
        if let Some(bounds) = self.step(|topic| Ok(topic.bounds())).await? {
            return Ok(bounds);
        }
        self.pause_for_metadata_write().await?;
        let failure = "could not close the topic's ledger to assign offsets";
        let close = self.until(OPERATION_TIMEOUT, failure, |topic| {
            let ml = topic.state.log.stored_mut()?;
            Ok((ml.uncounted().is_empty() || ml.try_close_ledger().map_err(not_ready)?).then_some(()))
        });
        close.await?;
        let check = self.step(move |topic| {
            let preparation = topic.prepare_index()?;
            let is_ready = preparation.uncounted.is_empty()
                && preparation.compacted.as_ref().map(Compacted::ledger) == reservation.compacted;
            if is_ready { Ok(()) } else { Err(busy()) }
        });
        check.await?;
        let outcome = self.store_index(reservation.indexes).await;
        self.step(|topic| {
            topic.is_indexing = false;
            // Only a new load brings the topic in line with a ledger list that is indexed.
            topic.fail_on_error(outcome.clone());
            outcome?;
            topic.publish_bounds();
            topic.bounds().ok_or_else(TopicError::closed)
        })
        .await
    }

    async fn store_index(&self, first: u64) -> Result<(), TopicError> {
        let begin = self.record(move |topic| {
            let ml = topic.state.log.stored_mut()?;
            let mut placed = Vec::new();
            let mut next = first;
            for id in ml.uncounted() {
                let tally = ml.ledgers().get(id).and_then(|info| info.tally).ok_or_else(busy)?;
                placed.push((id, tally.indexes_from(next)));
                next += tally.count.offsets();
            }
            if first > 0 {
                ml.set_property_in_background(RESERVED_INDEXES_PROPERTY, Some(first.to_string()));
            }
            ml.record_indexes(first, placed);
            // The cached entries have no indexes.
            topic.state.cache.clear();
            topic.upkeep.on_indexed(&topic.state);
            topic.take_up_index()?.producers = Some(Producers::default());
            topic.is_indexing = true;
            let ml = topic.state.log.stored()?;
            let expired = ml.ledgers().expired().and_then(|last| Some((last, Locator::new(ml)?)));
            Ok((topic.state.unlocated_transactions(), expired, topic.first_review()))
        });
        let (transactions, expired, review) = begin.await?;
        if let Some(search) = transactions {
            let found = search.run().await?;
            let note = self.step(|topic| {
                topic.state.set_first_indexes(found);
                Ok(())
            });
            note.await?;
        }
        // The entries that expired before the topic was indexed have indexes, but must not be read.
        if let Some((last, locator)) = expired {
            let end_index = locator.locate(last, None).await?.end_index;
            let skip = self.step(move |Topic { state, .. }| {
                let index = state.index.as_mut().ok_or_else(TopicError::closed)?;
                index.move_start(state.log.stored_mut()?, Some(end_index), None);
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
        self.state.index.as_ref().filter(|_| !self.is_indexing).map(|index| index.bounds.subscribe())
    }

    fn prepare_index(&self) -> Result<Preparation, TopicError> {
        let list = self.state.log.stored()?.ledgers();
        let without_tally =
            || list.iter().filter(|(id, info)| info.tally.is_none() && list.confirmed_count(*id) > 0);
        let is_indexed = self.state.index.is_some();
        Ok(Preparation {
            counter: self.state.counter()?,
            uncounted: Vec::from_iter(
                without_tally().filter(|_| !is_indexed).map(|(id, _)| (id, list.confirmed_count(id))),
            ),
            has_offloaded: without_tally().any(|(_, info)| info.is_released()),
            compacted: self.compacted().filter(|_| !is_indexed),
        })
    }

    /// Restores the index when a topic is opened. Finds the index ranges of the ledgers that were recovered
    /// or that another system wrote.
    pub(crate) async fn recover_index(&mut self) -> Result<(), TopicError> {
        let Ok(ml) = self.state.log.stored_mut() else { return Ok(()) };
        let Some(mut next) = ml.ledgers().next_index() else { return Ok(()) };
        let mut found = Vec::new();
        for view in Vec::from_iter(ml.uncounted().into_iter().filter_map(|id| LedgerView::of(ml, id))) {
            let known = ml.ledgers().get(view.id).and_then(|info| info.tally);
            let indexes = match (view.stamped().await?.filter(|indexes| indexes.first >= next), known) {
                (Some(stamped), _) => stamped,
                (None, Some(tally)) => tally.indexes_from(next),
                (None, None) => {
                    let reader = ml.reader().with_expired();
                    let tally = read_tally(&reader, view.last()).await?;
                    ml.record_tally(view.id, tally);
                    tally.indexes_from(next)
                }
            };
            next = indexes.end;
            found.push((view.id, indexes));
        }
        if !found.is_empty() {
            ml.index(found).await.map_err(not_ready)?;
        }
        self.take_up_index().map(drop)
    }

    fn take_up_index(&mut self) -> Result<&mut Index, TopicError> {
        assert!(self.state.index.is_none(), "a topic must not replace the index that its readers watch");
        let ml = self.state.log.stored()?;
        let is_compacted = self.compacted().is_some();
        let mut index = Index::new(ml, Tail::new(&self.state));
        // Readers see nothing until the open transactions are located.
        index.set_unstable_from(self.state.unstable_from.map(|_| 0));
        index.publish(index.current_bounds(ml.ledgers(), is_compacted));
        Ok(self.state.index.insert(Box::new(index)))
    }
}

fn busy() -> TopicError {
    TopicError::NotReady(
        "the topic's stored messages are being counted to assign offsets; retry later".into(),
    )
}

fn not_ready(error: MlError) -> TopicError {
    TopicError::NotReady(format!("could not index the topic: {error}"))
}

impl TopicState {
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
