//! Serves the requests that read single entries. They take an entry from the tail cache, or read a snapshot of the log
//! outside the topic's task.

use std::sync::Arc;

use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete, MlReader};
use magnetar_broker_message::{Entry, Form};
use magnetar_proto_base::ids::Position;

use crate::actor::Topic;
use crate::delivery::{Finder, peeked};
use crate::error::TopicError;
use crate::handle::Handle;
use crate::request::{ConsumerKey, LastMessageId, PeekedEntry};
use crate::state::TopicState;
use crate::transactions::PositionSet;

/// The durable entries of a topic at one moment.
pub(crate) struct LogSnapshot {
    pub(crate) list: LedgerList,
    pub(crate) reader: MlReader,
    /// The place just after the last entry that readers may see.
    stable_mark: MarkDelete,
}

impl LogSnapshot {
    pub(crate) fn finder(&self) -> Finder<'_> {
        Finder::new(&self.list, self.reader.clone())
    }

    /// Returns the place before the first readable entry that was published at or after `unix_ms`.
    pub(crate) async fn mark_by_time(&self, unix_ms: u64) -> Result<MarkDelete, TopicError> {
        let first = self.finder().find_by_time(unix_ms).await?;
        Ok(first.map_or(self.list.latest(), |position| self.list.mark_before(position)).min(self.stable_mark))
    }
}

impl TopicState {
    pub(crate) fn log_snapshot(&self) -> Result<LogSnapshot, TopicError> {
        let ml = self.log.stored()?;
        Ok(LogSnapshot { list: ml.ledgers().clone(), reader: ml.reader(), stable_mark: self.stable_mark() })
    }

    /// Starts to look for the first entry at or after `position`.
    fn look_up(&self, position: Position) -> Result<Lookup, TopicError> {
        Ok(match self.cache.at_or_after(position) {
            Some(entry) => Lookup::Cached(entry.clone()),
            None => Lookup::Stored(self.log_snapshot()?, position),
        })
    }

    /// Starts to look for the last entry after `horizon` that readers receive.
    fn look_for_last_message(&self, horizon: Option<Position>) -> Result<LastMessageSearch, TopicError> {
        let list = self.log.stored()?.ledgers();
        let first = list.first_position();
        let mut search = LastMessageSearch {
            next: self.readable_up_to().filter(|last| first.is_some_and(|first| first <= *last)),
            horizon,
            aborted: self.aborted().cloned(),
            cut_off: self.cut_off,
            found: None,
            log: None,
        };
        while let Some(position) = search.candidate(list) {
            let Some(entry) = self.cache.at_or_after(position) else {
                search.log = Some(self.log_snapshot()?);
                break;
            };
            search.examine(position, entry, list);
        }
        Ok(search)
    }
}

enum Lookup {
    Cached(Entry),
    Stored(LogSnapshot, Position),
}

impl Lookup {
    async fn entry(self) -> Result<Option<Entry>, TopicError> {
        match self {
            Lookup::Cached(entry) => Ok(Some(entry)),
            Lookup::Stored(log, position) => log.finder().read_at_or_after(position).await,
        }
    }
}

/// A search from the end of the log. It skips markers, aborted entries, and the incomplete chunked messages at the end of
/// a terminated topic, because a reader that waited for one of these would wait forever.
struct LastMessageSearch {
    next: Option<Position>,
    horizon: Option<Position>,
    aborted: Option<Arc<PositionSet>>,
    cut_off: Option<Position>,
    /// The entry, with the index of its last message or -1 if it is not a batch.
    found: Option<(Position, i32)>,
    /// The log, if the tail cache was not enough.
    log: Option<LogSnapshot>,
}

impl LastMessageSearch {
    fn candidate(&mut self, list: &LedgerList) -> Option<Position> {
        while let Some(position) = self.next.filter(|position| Some(*position) > self.horizon) {
            if list.get(position.ledger_id).is_none() {
                self.next = list.previous(position);
            } else if let Some(first) = self.aborted.as_ref().and_then(|aborted| aborted.run_start(position))
            {
                self.next = list.previous(first);
            } else {
                return Some(position);
            }
        }
        None
    }

    fn examine(&mut self, position: Position, Entry { summary, .. }: &Entry, list: &LedgerList) {
        if summary.marker_type.is_none() && self.cut_off.is_none_or(|first| position < first) {
            self.found =
                Some((position, if summary.is_batch { summary.num_messages as i32 - 1 } else { -1 }));
            self.next = None;
        } else {
            self.next = list.previous(position);
        }
    }

    async fn finish(mut self) -> Result<Option<(Position, i32)>, TopicError> {
        let Some(log) = self.log.take() else { return Ok(self.found) };
        while let Some(position) = self.candidate(&log.list) {
            let Some(entry) = log.finder().read_at_or_after(position).await? else { break };
            self.examine(position, &entry, &log.list);
        }
        Ok(self.found)
    }
}

impl Handle {
    /// Returns the position of the last entry that readers may see. It is never the marker or an aborted entry of a
    /// transaction.
    #[magnetar_common::boxed]
    pub async fn last_position(&self) -> Result<Option<Position>, TopicError> {
        let begin = self.run_sync(|Topic { state, .. }| {
            let last = state.readable_up_to().filter(|_| state.log.is_stored());
            let may_be_hidden = state.transactions.is_some() && last.is_some();
            Ok((last, may_be_hidden.then(|| state.look_for_last_message(None)).transpose()?))
        });
        let (last, search) = begin.await?;
        let Some(search) = search else { return Ok(last) };
        Ok(search.finish().await?.map(|(position, _)| position))
    }

    /// Returns the id of the last message that the consumer can read. With `read_compacted`, it skips the messages that
    /// compaction has removed.
    #[magnetar_common::boxed]
    pub async fn last_message_id(&self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        let begin = self.run_sync(move |topic| {
            let state = &topic.state;
            state.log.stored()?;
            let name = topic.subscriptions.of(key).ok_or(TopicError::ConsumerNotFound)?;
            let mark = topic.subscriptions.mark_delete(name).ok_or(TopicError::ConsumerNotFound)?;
            let compacted = topic.compacted().filter(|_| topic.subscriptions.reads_compacted(name));
            let search =
                state.look_for_last_message(compacted.as_ref().map(|compacted| compacted.horizon()))?;
            Ok((search, compacted, mark, state.transactions.is_some(), state.partition))
        });
        let (search, compacted, mark, has_transactions, partition) = begin.await?;
        let mut last = search.finish().await?;
        if last.is_none()
            && let Some(compacted) = compacted
        {
            last = compacted.last().await?.map(|last| (last.position, last.batch_index));
        }
        let position = last.map(|(position, _)| position);
        // A reader that starts at the last message compares the two positions, and must not take a marker for a message.
        let mark = position.filter(|_| has_transactions).map_or(mark, |last| mark.min(last.into()));
        Ok(LastMessageId {
            position,
            batch_index: last.map_or(-1, |(_, batch_index)| batch_index),
            partition: partition.unwrap_or(-1),
            mark_delete: (mark.ledger_id, mark.entry),
        })
    }

    /// Returns the entry at `position`, or `None` if there is no readable entry there.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.read_as(position, Form::Pulsar).await?.map(peeked))
    }

    /// Returns the entry at `position` like [`Self::read`], converted to the given form.
    #[magnetar_common::boxed]
    pub async fn read_as(&self, position: Position, form: Form) -> Result<Option<Entry>, TopicError> {
        let begin = self.run_sync(move |Topic { state, .. }| {
            state.log.stored()?;
            state.is_readable(position).then(|| state.look_up(position)).transpose()
        });
        let Some(lookup) = begin.await? else { return Ok(None) };
        self.converted(lookup.entry().await?.filter(|entry| entry.position == position), form).await
    }

    /// Returns the n-th entry of the backlog, counting from 1, or `None` if the backlog is shorter.
    #[magnetar_common::boxed]
    pub async fn peek(&self, subscription: &str, n: u64) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.peek_as(subscription, n, Form::Pulsar).await?.map(peeked))
    }

    /// Returns the last entry that a skip of this many entries would acknowledge.
    pub async fn last_skipped(
        &self,
        subscription: &str,
        entries: u64,
    ) -> Result<Option<Position>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| topic.subscriptions.nth_unacked(&name, entries, &topic.state)).await
    }

    /// Returns the n-th entry of the backlog like [`Self::peek`], converted to the given form.
    #[magnetar_common::boxed]
    pub async fn peek_as(&self, subscription: &str, n: u64, form: Form) -> Result<Option<Entry>, TopicError> {
        let name = subscription.to_owned();
        let begin = self.run_sync(move |Topic { state, subscriptions, .. }| {
            let Some(position) = subscriptions.nth_unacked(&name, n.max(1), state)? else { return Ok(None) };
            if n > 1 && subscriptions.nth_unacked(&name, n - 1, state)? == Some(position) {
                return Ok(None);
            }
            state.log.stored()?;
            state.look_up(position).map(Some)
        });
        let Some(lookup) = begin.await? else { return Ok(None) };
        self.converted(lookup.entry().await?, form).await
    }

    async fn converted(&self, entry: Option<Entry>, form: Form) -> Result<Option<Entry>, TopicError> {
        match entry {
            Some(entry) if !form.fits(&entry) => {
                Ok(self.converter().await?.convert_for_request(&[entry], form).await?.pop())
            }
            entry => Ok(entry),
        }
    }

    /// Returns the position of the first entry that was stored at or after `unix_ms`, or `None` if there is none. A TTL, a
    /// retention and an expiry use the same search.
    #[magnetar_common::boxed]
    pub async fn first_stored_since(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        let search = self.run_sync(|topic| topic.state.age_search()).await?;
        let oldest = search.list.next_after(search.list.earliest());
        Ok(search.first_since(oldest, unix_ms).await?.map(|(position, _)| position))
    }

    /// Returns the position of the first entry published at or after `unix_ms`, or `None` if there is none.
    #[magnetar_common::boxed]
    pub async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        let log = self.run_sync(|topic| topic.state.log_snapshot()).await?;
        log.finder().find_by_time(unix_ms).await
    }
}
