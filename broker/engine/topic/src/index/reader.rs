//! Reads messages by index without a cursor, from the tail cache, a ledger or the compacted ledger.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, OptionFuture, RemoteHandle, maybe_done};
use magnetar_broker_log::managed_ledger::{Indexes, LedgerInfo};
use magnetar_broker_message::Entry;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;
use tokio::sync::watch;

use super::isolation::{Isolation, Visible};
use super::ledger_view::{IndexedPosition, LedgerView, READ_ENTRIES};
use super::tail::Follower;
use super::{Bounds, Index};
use crate::actor::Topic;
use crate::compaction::Compacted;
use crate::converter::Converter;
use crate::delivery::CatchUp;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::large_reads::{LargeRead, RESERVED_BYTES_MAX, largest};
use crate::operation::Subject;
use crate::transactions::PositionSet;

/// A reader of a topic by message index. While it exists, the topic stays loaded and the newest entries that
/// it has not read stay cached.
pub struct IndexReader {
    topic: Handle,
    pub(super) bounds: watch::Receiver<Bounds>,
    /// Positions and indexes of the entries read last and of the next entry. A read that continues from one
    /// of them needs no search.
    recent: Vec<IndexedPosition>,
    /// The topic's converter, fetched on first use.
    converter: Option<Converter>,
    /// The read from an object store that runs in the background, with its first index.
    cold: Option<(u64, MaybeDone<RemoteHandle<LedgerRead>>)>,
    /// The reader's part in the topic's shared reads, while it is catching up.
    catch_up: Option<Arc<CatchUp>>,
    follower: Follower,
    /// The size of the largest entry of the last read from a ledger.
    last_entry_bytes: usize,
}

/// The entries that were read from a ledger, and the positions from which later reads can continue.
type LedgerRead = Result<(Vec<Entry>, Vec<IndexedPosition>), TopicError>;

/// Time after which a caller that does not watch [`IndexReader::changed`] asks for a background read again.
const COLD_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time after which a consumer whose tenant has no room for a large entry asks for it again.
const ROOM_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The treatment of a ledger that only an object store has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cold {
    Await,
    ReadInBackground,
    Postpone,
}

/// Reads for a consumer of many partitions, which must not wait for any one of them, for example for a slow object store.
pub trait BackgroundReads {
    /// Works like [`IndexReader::read`], but returns [`Read::Wait`] while a ledger is read from an object store. Such a read
    /// starts only if `may_start` is set, and [`IndexReader::changed`] resolves when it has ended.
    fn read_ready(
        &mut self,
        from: u64,
        bytes_max: usize,
        isolation: Isolation,
        may_start: bool,
    ) -> impl Future<Output = Result<Read, TopicError>> + Send;

    fn has_background_read(&self) -> bool;

    fn cancel_background_read(&mut self);

    /// Returns `tag` once the bounds differ from those that [`IndexReader::bounds`] has last returned, or the topic closes.
    /// The future does not keep the topic loaded.
    fn next_bounds(&self, tag: usize) -> BoxFuture<'static, usize>;
}

impl BackgroundReads for IndexReader {
    async fn read_ready(
        &mut self,
        from: u64,
        bytes_max: usize,
        isolation: Isolation,
        may_start: bool,
    ) -> Result<Read, TopicError> {
        if let Some(read) = self.read_tail(from, bytes_max) {
            return Ok(read);
        }
        let cold = if may_start { Cold::ReadInBackground } else { Cold::Postpone };
        self.read_with(from, bytes_max, isolation, true, cold).await
    }

    fn has_background_read(&self) -> bool {
        self.cold.is_some()
    }

    fn cancel_background_read(&mut self) {
        self.cold = None;
    }

    fn next_bounds(&self, tag: usize) -> BoxFuture<'static, usize> {
        let mut bounds = self.bounds.clone();
        Box::pin(async move {
            _ = bounds.changed().await;
            tag
        })
    }
}

/// The result of a read by index.
pub enum Read {
    /// One or more entries, in order. The first contains the requested index, or is the next entry that
    /// survived compaction.
    Entries(Vec<Entry>),
    /// No messages remain between the requested index and this one.
    Gap(u64),
    /// The topic's dispatch rate limit or the tenant's memory allows no read before this time on the broker's clock.
    Wait(Duration),
}

/// The message and byte limits of one read. The last entry may exceed them.
#[derive(Clone, Copy)]
pub(super) struct ReadLimit {
    messages: u64,
    bytes: usize,
}

impl ReadLimit {
    pub(super) fn of(mut self, entries: impl IntoIterator<Item = Entry>) -> Vec<Entry> {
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
    /// Read a ledger that only an object store has. The time is that of the plan.
    Offloaded(LedgerView, Indexes, ReadLimit, Duration),
    /// Read from the compacted ledger, up to the index at which the log starts.
    Compacted(Compacted, u64, ReadLimit),
}

impl Handle {
    /// Returns a reader by index, after indexing the topic if necessary; see [`Self::index`].
    #[magnetar_common::boxed]
    pub async fn index_reader(&self) -> Result<IndexReader, TopicError> {
        let bounds = self.index().await?;
        let follower = self.run_sync(|topic| {
            topic.upkeep.note_use();
            Ok(Follower::new(&topic.index()?.tail))
        });
        Ok(IndexReader {
            topic: self.clone(),
            bounds,
            recent: Vec::new(),
            converter: None,
            cold: None,
            catch_up: None,
            follower: follower.await?,
            last_entry_bytes: 0,
        })
    }

    /// Durably advances the start index to `start`, and trims the earlier ledgers that no subscription needs.
    #[magnetar_common::boxed]
    pub async fn delete_before(&self, start: u64) -> Result<(), TopicError> {
        self.operate(Subject::Other, async move |operation| {
            operation.check_owner().await?;
            operation.record(move |topic| topic.delete_before(start)).await
        })
        .await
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

    /// Resolves when [`Self::bounds`] would return a new value, or when a background read ends. Cancel-safe.
    pub async fn changed(&mut self) {
        let running =
            self.cold.as_mut().map(|(_, read)| read).filter(|read| matches!(read, MaybeDone::Future(_)));
        let has_closed = tokio::select! {
            biased;
            changed = self.bounds.changed() => changed.is_err(),
            Some(()) = OptionFuture::from(running) => false,
        };
        if has_closed {
            self.topic.closed().await;
        }
    }

    /// Reads entries for a consumer from index `from`, which must be within the bounds. They count as
    /// delivered in the stats and against the dispatch rate. They count as usage only through [`Self::meter`]. Cancel-safe.
    pub async fn read(
        &mut self,
        from: u64,
        bytes_max: usize,
        isolation: Isolation,
    ) -> Result<Read, TopicError> {
        match self.read_tail(from, bytes_max) {
            Some(read) => Ok(read),
            None => self.read_as(from, bytes_max, isolation, true).await,
        }
    }

    /// Adds entries that a consumer gets to the namespace's usage. A read cannot do that, because its caller may drop
    /// some entries and read them again.
    pub fn meter(&self, sent: &[Entry]) {
        self.follower.tail.meter(sent);
    }

    fn read_tail(&mut self, from: u64, bytes_max: usize) -> Option<Read> {
        if self.topic.is_closed() {
            return None;
        }
        self.follower.move_to(from);
        let entries =
            self.follower.tail.deliver(from, ReadLimit { messages: u64::MAX, bytes: bytes_max.max(1) })?;
        self.catch_up = None;
        self.cold = None;
        Some(Read::Entries(entries))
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

    /// Keeps the position of an entry, so that a next read from its index needs no search.
    pub(super) fn remember(&mut self, entry: IndexedPosition) {
        self.recent = vec![entry];
    }

    pub(super) async fn read_as(
        &mut self,
        from: u64,
        bytes_max: usize,
        isolation: Isolation,
        is_delivery: bool,
    ) -> Result<Read, TopicError> {
        self.read_with(from, bytes_max, isolation, is_delivery, Cold::Await).await
    }

    #[magnetar_common::boxed]
    async fn read_with(
        &mut self,
        mut from: u64,
        bytes_max: usize,
        isolation: Isolation,
        is_delivery: bool,
        cold: Cold,
    ) -> Result<Read, TopicError> {
        // The turn is kept until the caller gets the entries, and charges them.
        let mut _turn = None;
        let (entries, amount, visible) = loop {
            let catch_up = self.catch_up.take();
            let last_entry_bytes = self.last_entry_bytes;
            let plan = self.topic.run_sync(move |topic| {
                let visible = topic.visible(isolation, is_delivery)?;
                let mut plan = topic.plan(from, bytes_max.max(1), is_delivery, &visible)?;
                let mut large = None;
                if let Plan::Ledger(view, ..) = &mut plan {
                    view.catch_up = catch_up.or_else(|| Some(topic.state.shared_reads().join()));
                    large = LargeRead::at(view.position(0), last_entry_bytes, &topic.state)
                        .map(|large| (large, topic.state.env.environment.clock.clone()));
                }
                Ok((plan, visible, large))
            });
            let (plan, visible, large) = plan.await?;
            if let Some((LargeRead { account, bytes }, clock)) = large {
                _turn = Some(account.read_turn(bytes).await.expiring(&*clock));
                // The caller must not wait for room here, because it holds a reservation that others may wait for.
                let reserved = bytes_max.max(RESERVED_BYTES_MAX);
                if is_delivery && !account.has_room_beside(bytes, reserved) {
                    return Ok(Read::Wait(clock.now() + ROOM_RETRY_DELAY));
                }
            }
            if let Plan::Ledger(view, ..) = &plan {
                self.catch_up = view.catch_up.clone();
            }
            if matches!(plan, Plan::Ledger(..) | Plan::Done(Read::Entries(_))) {
                self.cold = None;
            }
            from = match plan {
                Plan::Done(Read::Gap(end)) => end,
                Plan::Done(read) => return Ok(read),
                Plan::Offloaded(view, indexes, amount, now) if cold != Cold::Await => {
                    self.cold.take_if(|(first, _)| *first != from);
                    if self.cold.is_none() && cold == Cold::ReadInBackground {
                        let read = read_ledger(
                            view,
                            indexes,
                            from,
                            amount,
                            visible.aborted.clone(),
                            self.recent.clone(),
                        );
                        let (task, outcome) = read.remote_handle();
                        tokio::spawn(task);
                        self.cold = Some((from, maybe_done(outcome)));
                    }
                    let Some(read) = self.take_background_read() else {
                        return Ok(Read::Wait(now + COLD_RETRY_DELAY));
                    };
                    let entries;
                    (entries, self.recent) = read?;
                    break (entries, amount, visible);
                }
                Plan::Ledger(view, indexes, amount) | Plan::Offloaded(view, indexes, amount, _) => {
                    let recent = std::mem::take(&mut self.recent);
                    let entries;
                    (entries, self.recent) =
                        read_ledger(view, indexes, from, amount, visible.aborted.clone(), recent).await?;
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
        self.last_entry_bytes = largest(&entries);
        if entries.last().is_none_or(|last| last.end_index() >= visible.end) {
            self.catch_up = None;
        }
        // The ledger may return durable entries beyond the end index that the topic has published so far.
        let entries = amount.of(visible.filter(entries));
        if is_delivery {
            let delivered = move |topic: &mut Topic| topic.delivered_entries(&entries).map(|()| entries);
            return self.topic.run_sync(delivered).await.map(Read::Entries);
        }
        Ok(Read::Entries(entries))
    }

    fn take_background_read(&mut self) -> Option<LedgerRead> {
        let (_, read) = self.cold.as_mut()?;
        read.now_or_never()?;
        Pin::new(&mut self.cold.take()?.1).take_output()
    }
}

/// Reads from index `from`. `recent` holds the positions that the previous read has returned.
async fn read_ledger(
    view: LedgerView,
    indexes: Indexes,
    from: u64,
    amount: ReadLimit,
    aborted: Option<Arc<PositionSet>>,
    recent: Vec<IndexedPosition>,
) -> LedgerRead {
    let before = recent.partition_point(|point| point.index <= from);
    let known = recent[..before].last().copied().filter(|point| point.position.ledger_id == view.id);
    let point = match known {
        Some(point) if point.index == from || before < recent.len() => point,
        _ if from == indexes.first => IndexedPosition { position: view.position(0), index: from },
        known => view.find(from, indexes, known).await?,
    };
    let mut entries = view.read(point, amount.entries(), amount.bytes).await?;
    // If the entries end within a run of aborted ones, its last entry lets a consumer pass the run in one read.
    let run_end = |last: &Entry| aborted.as_ref()?.run_end(last.position).filter(|end| *end > last.position);
    if let Some(end) = entries.last().and_then(run_end).filter(|_| indexes.is_stamped) {
        let (position, stored) = view.read_stored(end, 1, 1).await?.swap_remove(0);
        let last = parse(position, stored);
        let recent = vec![IndexedPosition::after(&last)];
        entries.push(last);
        return Ok((entries, recent));
    }
    let recent = [point].into_iter().chain(entries.iter().map(IndexedPosition::after)).collect();
    Ok((entries, recent))
}

/// Returns the total number of messages and bytes in the entries.
pub(super) fn totals(entries: &[Entry]) -> (u64, usize) {
    let messages = entries.iter().map(|entry| u64::from(entry.summary.num_messages));
    (messages.sum(), entries.iter().map(|entry| entry.bytes.len()).sum())
}

impl Topic {
    pub(super) fn index(&mut self) -> Result<&mut Index, TopicError> {
        self.state.index.as_deref_mut().ok_or_else(TopicError::closed)
    }

    /// Returns the first index at or after `index` that the log still contains, or the end index if there is
    /// none.
    pub(super) fn log_from(&mut self, index: u64) -> Result<u64, TopicError> {
        let Index { end, log_start, .. } = *self.index()?;
        let index = index.max(log_start);
        let mut ledgers = self.state.log.ledgers().iter().filter_map(|(_, info)| info.indexes);
        Ok(ledgers
            .find(|indexes| indexes.end > index)
            .map_or(end, |indexes| indexes.first.max(index))
            .min(end))
    }

    fn visible(&mut self, isolation: Isolation, is_delivery: bool) -> Result<Visible, TopicError> {
        let end = self.index()?.bounds.borrow().end_for(isolation);
        Ok(Visible {
            end,
            aborted: self.state.aborted().filter(|_| isolation == Isolation::Committed).cloned(),
            is_delivery,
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
            let allowed = rate.allows(self.state.now());
            if allowed.is_spent() {
                return Ok(Plan::Done(Read::Wait(rate.opens_at())));
            }
            amount =
                ReadLimit { messages: allowed.messages, bytes: allowed.bytes.min(bytes_max as u64) as usize };
        }
        let is_in_log = from >= self.index()?.log_start;
        let cached =
            self.state.cache.at_index(from).take_while(|entry| is_in_log && entry.index < visible.end);
        let cached = visible.filter(amount.of(cached.cloned()));
        if !cached.is_empty() {
            if is_delivery {
                self.delivered_entries(&cached)?;
            }
            return Ok(Plan::Done(Read::Entries(cached)));
        }
        Ok(match (LedgerView::at(self.state.log.stored()?, from).filter(|_| is_in_log), self.compacted()) {
            (Some((view, indexes)), _) if from < indexes.end => {
                if self.state.log.ledgers().get(view.id).is_some_and(LedgerInfo::is_released) {
                    Plan::Offloaded(view, indexes, amount, self.state.now())
                } else {
                    Plan::Ledger(view, indexes, amount)
                }
            }
            (None, Some(compacted)) if !compacted.has_indexes() => return Err(Compacted::lacks_indexes()),
            (None, Some(compacted)) => Plan::Compacted(compacted, self.log_from(from + 1)?, amount),
            _ => Plan::Done(Read::Gap(self.log_from(from + 1)?)),
        })
    }

    fn delivered_entries(&mut self, entries: &[Entry]) -> Result<(), TopicError> {
        let totals = totals(entries);
        if let Some(first) = entries.first() {
            self.state.note_delivery(first.position, totals.0, self.state.now_ms());
        }
        for entry in entries {
            self.state.trace_delivery(entry, None);
        }
        self.delivered(totals)
    }

    fn delivered(&mut self, (messages, bytes): (u64, usize)) -> Result<(), TopicError> {
        self.index()?.tail.outgoing().add(messages, bytes);
        let rate = self.subscriptions.rate();
        if rate.is_limited() {
            rate.spend(messages, bytes as u64, self.state.now());
        }
        Ok(())
    }

    fn delete_before(&mut self, start: u64) -> Result<(), TopicError> {
        if start <= self.index()?.deleted_before {
            return Ok(());
        }
        let ml = self.state.log.stored_mut()?;
        if let Some(index) = &mut self.state.index {
            index.move_start(ml, None, Some(start));
        }
        if let Some(last) = self.last_deleted_record() {
            // The trim may be delayed, and would then also delete the entries that the ledger has got meanwhile.
            self.state.log.stored_mut()?.finish_ledger(last.ledger_id);
            self.upkeep.truncate(last);
            self.state.due.trim = true;
            self.state.due.expire_groups = true;
        }
        Ok(())
    }

    /// Returns the end of the last ledger that has only messages before the start index. The current ledger never counts,
    /// because more entries may be appended before it could be closed.
    pub(crate) fn last_deleted_record(&self) -> Option<Position> {
        let start = self.state.index.as_ref()?.deleted_before;
        self.state.log.ledgers().iter().rev().find_map(|(id, info)| {
            let entries =
                info.entries().filter(|_| info.indexes.is_some_and(|indexes| indexes.end <= start))?;
            Some(Position::new(id, magnetar_proto_base::ids::EntryId(entries.checked_sub(1)?)))
        })
    }
}
