//! Reads messages by index without a cursor, from the tail cache, a ledger or the compacted ledger.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_log::managed_ledger::Indexes;
use magnetar_broker_message::Entry;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;
use tokio::sync::watch;

use super::isolation::{Isolation, Visible};
use super::ledger_view::{IndexedPosition, LedgerView, READ_ENTRIES};
use super::{Bounds, Index, START_PROPERTY};
use crate::actor::Topic;
use crate::compaction::Compacted;
use crate::converter::Converter;
use crate::error::TopicError;
use crate::handle::Handle;

/// A reader of a topic by message index. While it exists, the topic stays loaded and its newest entries stay
/// cached.
pub struct IndexReader {
    topic: Handle,
    pub(super) bounds: watch::Receiver<Bounds>,
    /// Positions and indexes of the entries read last and of the next entry. A read that continues from one
    /// of them needs no search.
    recent: Vec<IndexedPosition>,
    /// The topic's converter, fetched on first use.
    converter: Option<Converter>,
    _place: Arc<()>,
}

/// The result of a read by index.
pub enum Read {
    /// One or more entries, in order. The first contains the requested index, or is the next entry that
    /// survived compaction.
    Entries(Vec<Entry>),
    /// No messages remain between the requested index and this one.
    Gap(u64),
    /// The topic's dispatch rate limit allows no read before this time on the broker's clock.
    Wait(Duration),
}

/// The message and byte limits of one read. The last entry may exceed them.
#[derive(Clone, Copy)]
struct ReadLimit {
    messages: u64,
    bytes: usize,
}

impl ReadLimit {
    fn of(mut self, entries: impl IntoIterator<Item = Entry>) -> Vec<Entry> {
        let fits = |entry: &Entry| {
            let fits = self.messages > 0 && self.bytes > 0;
            self.messages = self.messages.saturating_sub(entry.summary.num_messages.into());
            self.bytes = self.bytes.saturating_sub(entry.bytes.len());
            fits
        };
        entries.into_iter().take_while(fits).take(READ_ENTRIES).collect()
    }

    fn entries(self) -> usize {
        self.messages.min(READ_ENTRIES as u64) as usize
    }
}

enum Plan {
    Done(Read),
    Ledger(LedgerView, Indexes, ReadLimit),
    /// Read from the compacted ledger, up to the index at which the log starts.
    Compacted(Compacted, u64, ReadLimit),
}

impl Handle {
    /// Returns a reader by index, after indexing the topic if necessary; see [`Self::index`].
    #[magnetar_common::boxed]
    pub async fn index_reader(&self) -> Result<IndexReader, TopicError> {
        let bounds = self.index().await?;
        let place = self.run_sync(|topic| {
            topic.upkeep.note_use();
            Ok(Arc::clone(&topic.index()?.readers))
        });
        Ok(IndexReader {
            topic: self.clone(),
            bounds,
            recent: Vec::new(),
            converter: None,
            _place: place.await?,
        })
    }

    /// Durably advances the start index to `start`, and trims the earlier ledgers that no subscription needs.
    #[magnetar_common::boxed]
    pub async fn delete_before(&self, start: u64) -> Result<(), TopicError> {
        self.run(move |topic| topic.delete_before(start).boxed()).await
    }
}

impl IndexReader {
    pub fn topic(&self) -> &Handle {
        &self.topic
    }

    /// Returns the current index bounds, or `None` if the topic has closed.
    pub fn bounds(&mut self) -> Option<Bounds> {
        let bounds = *self.bounds.borrow_and_update();
        (!self.topic.is_closed()).then_some(bounds)
    }

    /// Resolves when [`Self::bounds`] would return a new value. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.bounds.changed().await.is_err() {
            self.topic.closed().await;
        }
    }

    /// Reads entries for a consumer from index `from`, which must be within the bounds. They count as
    /// delivered in the stats and against the dispatch rate. Cancel-safe.
    pub async fn read(
        &mut self,
        from: u64,
        bytes_max: usize,
        isolation: Isolation,
    ) -> Result<Read, TopicError> {
        self.read_as(from, bytes_max, isolation, true).await
    }

    /// Reads committed entries like [`Self::read`], but they do not count as delivered. Cancel-safe.
    pub async fn peek(&mut self, from: u64, bytes_max: usize) -> Result<Read, TopicError> {
        self.read_as(from, bytes_max, Isolation::Committed, false).await
    }

    /// Charges the dispatch rate for the extra bytes that format conversion added to delivered entries.
    pub async fn count_expansion(&self, bytes: usize) -> Result<(), TopicError> {
        self.topic.run_sync(move |topic| topic.delivered((0, bytes))).await
    }

    /// Returns the converter of the topic's entries. Cancel-safe.
    pub async fn converter(&mut self) -> Result<&Converter, TopicError> {
        let converter = match self.converter.take() {
            Some(converter) => converter,
            None => self.topic.converter().await?,
        };
        Ok(self.converter.insert(converter))
    }

    #[magnetar_common::boxed]
    pub(super) async fn read_as(
        &mut self,
        mut from: u64,
        bytes_max: usize,
        isolation: Isolation,
        is_delivery: bool,
    ) -> Result<Read, TopicError> {
        let (entries, amount, visible) = loop {
            let plan = self.topic.run_sync(move |topic| {
                let visible = topic.visible(isolation)?;
                Ok((topic.plan(from, bytes_max.max(1), is_delivery, &visible)?, visible))
            });
            let (plan, visible) = plan.await?;
            from = match plan {
                Plan::Done(Read::Gap(end)) => end,
                Plan::Done(read) => return Ok(read),
                Plan::Ledger(view, indexes, amount) => {
                    let mut entries = self.read_ledger(&view, indexes, from, amount).await?;
                    if indexes.is_stamped {
                        self.skip_aborted_run(&view, &visible, &mut entries).await?;
                    }
                    break (entries, amount, visible);
                }
                Plan::Compacted(compacted, end, amount) => {
                    let read = compacted.read_from_index(from, amount.entries(), amount.bytes).await;
                    let read = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
                    let entries = read.into_iter().map(|(position, stored)| parse(position, stored));
                    let entries: Vec<_> =
                        entries.filter(|entry| entry.end_index() > from && entry.index < end).collect();
                    if !entries.is_empty() {
                        break (entries, amount, visible);
                    }
                    end
                }
            };
            if from >= visible.end {
                return Ok(Read::Gap(from));
            }
        };
        // The ledger may return durable entries beyond the end index that the topic has published so far.
        let entries = amount.of(visible.filter(entries));
        if is_delivery {
            let delivered = move |topic: &mut Topic| topic.delivered_entries(&entries).map(|()| entries);
            return self.topic.run_sync(delivered).await.map(Read::Entries);
        }
        Ok(Read::Entries(entries))
    }

    /// Adds the last entry of a run of aborted entries if `entries` end within that run, so that a consumer passes
    /// the run in one read however long it is.
    async fn skip_aborted_run(
        &mut self,
        view: &LedgerView,
        visible: &Visible,
        entries: &mut Vec<Entry>,
    ) -> Result<(), TopicError> {
        let run_end = |last: &Entry| {
            visible.aborted.as_ref()?.run_end(last.position).filter(|end| *end > last.position)
        };
        let Some(end) = entries.last().and_then(run_end) else { return Ok(()) };
        let (position, stored) = view.read_stored(end, 1, 1).await?.swap_remove(0);
        let last = parse(position, stored);
        self.recent = vec![IndexedPosition::after(&last)];
        entries.push(last);
        Ok(())
    }

    async fn read_ledger(
        &mut self,
        view: &LedgerView,
        indexes: Indexes,
        from: u64,
        amount: ReadLimit,
    ) -> Result<Vec<Entry>, TopicError> {
        let before = self.recent.partition_point(|point| point.index <= from);
        let known = self.recent[..before].last().copied().filter(|point| point.position.ledger_id == view.id);
        let point = match known {
            Some(point) if point.index == from || before < self.recent.len() => point,
            _ if from == indexes.first => IndexedPosition { position: view.position(0), index: from },
            known => view.find(from, indexes, known).await?,
        };
        let entries = view.read(point, amount.entries(), amount.bytes).await?;
        self.recent = [point].into_iter().chain(entries.iter().map(IndexedPosition::after)).collect();
        Ok(entries)
    }
}

/// Returns the total number of messages and bytes in the entries.
fn totals(entries: &[Entry]) -> (u64, usize) {
    let messages = entries.iter().map(|entry| u64::from(entry.summary.num_messages));
    (messages.sum(), entries.iter().map(|entry| entry.bytes.len()).sum())
}

impl Topic {
    pub(super) fn index(&mut self) -> Result<&mut Index, TopicError> {
        self.base.index.as_deref_mut().ok_or_else(TopicError::closed)
    }

    /// Returns the first index at or after `index` that the log still contains, or the end index if there is
    /// none.
    pub(super) fn log_from(&mut self, index: u64) -> Result<u64, TopicError> {
        let Index { end, log_start, .. } = *self.index()?;
        let index = index.max(log_start);
        let mut ledgers = self.base.log.ledgers().iter().filter_map(|(_, info)| info.indexes);
        Ok(ledgers
            .find(|indexes| indexes.end > index)
            .map_or(end, |indexes| indexes.first.max(index))
            .min(end))
    }

    fn visible(&mut self, isolation: Isolation) -> Result<Visible, TopicError> {
        let end = self.index()?.bounds.borrow().end_for(isolation);
        Ok(Visible {
            end,
            aborted: self.base.aborted().filter(|_| isolation == Isolation::Committed).cloned(),
        })
    }

    fn plan(
        &mut self,
        from: u64,
        bytes_max: usize,
        is_delivery: bool,
        visible: &Visible,
    ) -> Result<Plan, TopicError> {
        let Bounds { start, end, .. } = *self.index()?.bounds.borrow();
        if !(start..end).contains(&from) {
            return Err(TopicError::Persistence(format!(
                "the message at offset {from} was deleted during the read"
            )));
        }
        if from >= visible.end {
            return Ok(Plan::Done(Read::Gap(from)));
        }
        let mut amount = ReadLimit { messages: u64::MAX, bytes: bytes_max };
        let rate = self.subscriptions.rate();
        if is_delivery && rate.is_limited() {
            let allowed = rate.allows(self.base.now());
            if allowed.is_spent() {
                return Ok(Plan::Done(Read::Wait(rate.opens_at())));
            }
            amount =
                ReadLimit { messages: allowed.messages, bytes: allowed.bytes.min(bytes_max as u64) as usize };
        }
        let is_in_log = from >= self.index()?.log_start;
        let cached =
            self.base.cache.at_index(from).take_while(|entry| is_in_log && entry.index < visible.end);
        let cached = visible.filter(amount.of(cached.cloned()));
        if !cached.is_empty() {
            if is_delivery {
                self.delivered_entries(&cached)?;
            }
            return Ok(Plan::Done(Read::Entries(cached)));
        }
        Ok(match (LedgerView::at(self.base.log.stored()?, from).filter(|_| is_in_log), self.compacted()) {
            (Some((view, indexes)), _) if from < indexes.end => Plan::Ledger(view, indexes, amount),
            (None, Some(compacted)) => Plan::Compacted(compacted, self.log_from(from + 1)?, amount),
            _ => Plan::Done(Read::Gap(self.log_from(from + 1)?)),
        })
    }

    fn delivered_entries(&mut self, entries: &[Entry]) -> Result<(), TopicError> {
        let totals = totals(entries);
        if let Some(first) = entries.first() {
            self.base.note_delivery(first.position, totals.0, self.base.now_ms());
        }
        entries.iter().for_each(|entry| self.base.trace_delivery(entry, None));
        self.delivered(totals)
    }

    fn delivered(&mut self, (messages, bytes): (u64, usize)) -> Result<(), TopicError> {
        self.index()?.outgoing.add(messages, bytes);
        let rate = self.subscriptions.rate();
        if rate.is_limited() {
            rate.spend(messages, bytes as u64, self.base.now());
        }
        Ok(())
    }

    #[magnetar_common::boxed]
    async fn delete_before(&mut self, start: u64) -> Result<(), TopicError> {
        if start <= self.index()?.deleted_before {
            return Ok(());
        }
        let ml = self.base.log.stored_mut()?;
        let stored = ml.set_property(START_PROPERTY, &start.to_string()).await;
        stored.map_err(|error| TopicError::Metadata(error.to_string()))?;
        // The current ledger is never trimmed here, because more entries may be appended before it could be
        // closed.
        let passed = ml.ledgers().iter().rev().find_map(|(id, info)| {
            let last = info
                .entries()
                .filter(|_| info.indexes.is_some_and(|indexes| indexes.end <= start))?
                .checked_sub(1)?;
            Some(Position::new(id, magnetar_proto_base::ids::EntryId(last)))
        });
        if let Some(last) = passed {
            self.upkeep.truncate(last);
            self.base.due.trim = true;
        }
        self.index()?.deleted_before = start;
        Ok(())
    }
}
