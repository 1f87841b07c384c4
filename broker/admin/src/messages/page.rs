//! Reads one page of messages on the broker that owns the topic.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use futures::future::{OptionFuture, join};
use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_message::{Entry, Format};
use magnetar_broker_topic::History;
use magnetar_common::topic_name::TopicName;

use super::{Browser, SearchQuery};
use crate::browse::{Id, Page, Query, Search};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Topic;
use crate::http::targets;

/// Approximate time limit for filling one page, regardless of how slow the bookies are.
const PAGE_TIME: Duration = Duration::from_millis(250);
/// Size of a page's first read. It is small because many pages are full after a few messages.
const FIRST_READ_BYTES: usize = 64 << 10;
/// Maximum total size of the entries that are read to locate the last messages of a topic.
const LAST_BYTES_MAX: usize = 256 << 20;

pub(super) async fn page(
    browser: Browser,
    Topic(topic): Topic,
    SearchQuery { query, offset }: SearchQuery,
) -> AdminResult<Json<Page>> {
    if offset.is_some() {
        return Err(AdminError::bad_request("a page cannot start at an offset; use from"));
    }
    browser.page_here(&topic, &query).await.map(Json)
}

impl Browser {
    /// Returns one page of a topic or partition, from this broker or from the one that owns it.
    pub(super) async fn page(&self, topic: &TopicName, query: &Query) -> AdminResult<Page> {
        let call = routes::read_topic(topic, TopicRead::Page(&query.to_string())).for_caller(&self.caller);
        self.service.calls.call_owner(topic, &call, || self.page_here(topic, query)).await.required()
    }

    async fn page_here(&self, topic: &TopicName, query: &Query) -> AdminResult<Page> {
        self.may_read(topic, query.subscription.clone()).await?;
        let handle = targets::load(&self.service, topic).await?;
        let history = Arc::new(handle.whole_history(query.subscription.as_deref()).await?);
        let clock = &self.service.clock;
        let end = Id { position: history.end(), partition: topic.partition(), index: None };
        let first = beginning(&history, query, end, clock.unix_ms()).await?;
        let mut search = Search::new(query.clone(), first, end);
        let deadline = clock.now() + PAGE_TIME;
        search.decoders = self.service.property_decoders();
        search.first_offset = handle.gauges().await?.indexes.0;
        let mut entries = history.read(first.position, search.page_bytes_max().min(FIRST_READ_BYTES)).await?;
        while let Some(last) = entries.last().map(|entry| entry.position) {
            let next = history.next(last);
            // Read-ahead starts only after the first read has failed to fill the page.
            let ahead =
                OptionFuture::from((search.page.next != first).then(|| history.read(next, usize::MAX)));
            let (searched, ahead) =
                join(self.search(search, topic, &history, &entries, deadline), ahead).await;
            search = searched?;
            if search.is_waiting {
                return Ok(search.page);
            }
            if search.is_full() || clock.now() >= deadline {
                return Ok(Page {
                    entries_left: history.left_from(search.page.next.position),
                    ..search.page
                });
            }
            entries = match ahead {
                Some(read) => read?,
                None => history.read(next, usize::MAX).await?,
            };
        }
        Ok(search.page)
    }

    /// Searches the entries until the page is full or the deadline passes.
    async fn search(
        &self,
        mut search: Search,
        topic: &TopicName,
        history: &Arc<History>,
        mut entries: &[Entry],
        deadline: Duration,
    ) -> AdminResult<Search> {
        loop {
            let converted = history.convert(entries).await?;
            let (stored, rest) = entries.split_at(converted.len());
            entries = rest;
            let with_offsets =
                converted.into_iter().zip(stored.iter().map(|entry| offsets_of(entry, history)));
            search = self.search_converted(search, topic, history, with_offsets.collect()).await?;
            if entries.is_empty() || search.is_full() || self.service.clock.now() >= deadline {
                return Ok(search);
            }
        }
    }

    async fn search_converted(
        &self,
        mut search: Search,
        topic: &TopicName,
        history: &Arc<History>,
        entries: Arc<[(Entry, Option<Range<u64>>)]>,
    ) -> AdminResult<Search> {
        search.last_registered_id = magnetar_broker_registry::last_id(&self.service, topic.namespace());
        loop {
            let history = Arc::clone(history);
            let entries = Arc::clone(&entries);
            let search_entry = move || {
                for (Entry { position, bytes, .. }, offsets) in &*entries {
                    let state = history.transaction_state(*position);
                    let searched = search.search_entry(
                        *position,
                        bytes,
                        offsets.clone(),
                        state,
                        history.acknowledged(*position),
                    );
                    if searched.is_err() {
                        return (searched, search);
                    }
                }
                (Ok(()), search)
            };
            let outcome;
            (outcome, search) = self.compute(search_entry).await?;
            let Err(schema) = outcome else { return Ok(search) };
            let codec = self.codec(topic, Some(&schema)).await?;
            search.add_codec(schema, codec);
        }
    }
}

/// Returns the offsets of an entry's messages. An entry that was stored without any has the index 0, like the very first.
fn offsets_of(entry: &Entry, history: &History) -> Option<Range<u64>> {
    let indexes = history.ledgers().get(entry.position.ledger_id).and_then(|ledger| ledger.indexes);
    let is_first = entry.position.entry_id.0 == 0 && indexes.is_some_and(|indexes| indexes.first == 0);
    (entry.index > 0 || is_first || entry.format == Format::Kafka).then(|| entry.index..entry.end_index())
}

async fn beginning(history: &History, query: &Query, end: Id, now_ms: u64) -> AdminResult<Id> {
    let mut first = Id { position: history.first(), ..end };
    if let Some(from) = query.from.first() {
        first = first.max(Id { partition: end.partition, ..*from });
    }
    if let Some(since_ms) = query.since_ms(now_ms)? {
        first = first.max(Id { position: history.since(since_ms).await?, ..end });
    }
    let Some(mut wanted) = query.last else { return Ok(first) };
    let mut at = end;
    let mut bytes = 0;
    while wanted > 0
        && at > first
        && let Some(entry) = history.entry_before(at.position).await?
    {
        bytes += entry.bytes.len();
        if bytes > LAST_BYTES_MAX {
            return Err(AdminError::bad_request(
                "the last messages are too large to locate; use a smaller value for last, or use since",
            ));
        }
        let messages = if entry.summary.marker_type.is_some() {
            0
        } else {
            u64::from(entry.summary.num_messages.max(1))
        };
        at = Id { position: entry.position, index: Some(messages.saturating_sub(wanted) as u32), ..end };
        wanted = wanted.saturating_sub(messages);
    }
    Ok(first.max(at))
}
