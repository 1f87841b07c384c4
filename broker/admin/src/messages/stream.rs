//! Streams the messages of all partitions as JSON lines. Further pages are read only as fast as the client
//! consumes the response.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use futures::stream::{self, StreamExt};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::merge::{Merge, Step};
use super::{Browser, SearchQuery, missing, partition_of};
use crate::browse::{Id, Line, Page, Progress, Query, Search};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Topic;
use crate::http::responses::JsonLines;
use crate::http::streaming::ErrorTrailer;
use crate::http::targets;
use crate::readers::{Work, at_owner};

/// Interval between polls for new messages, between retries, and between progress lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which transient errors, such as a topic moving, are retried once the response has started.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 64 << 10;

pub(super) async fn messages(
    browser: Browser,
    Topic(topic): Topic,
    SearchQuery { mut query, offset }: SearchQuery,
) -> AdminResult<(Extension<ErrorTrailer>, JsonLines)> {
    let partitions = targets::expand(&browser.service, &topic).await?;
    let now = browser.service.clock.now();
    let mut is_partitioned = partitions.first() != Some(&topic);
    if let Some(number) = topic.partition() {
        let record = browser.service.store.partitions(&topic.without_partition()).await?;
        is_partitioned = record.is_some_and(|record| number < record.partitions);
    }
    if let Some(offset) = offset {
        let [partition] = &partitions[..] else {
            return Err(AdminError::bad_request(format!(
                "each partition of {topic} has its own offsets; choose a partition"
            )));
        };
        if is_partitioned && !targets::is_used(&browser.service, partition).await? {
            return Err(AdminError::precondition(format!("{partition} has no messages yet")));
        }
        let found: Id = at_owner(&browser.service, partition, Work::Find { offset }).await?;
        query.from.push(Id { partition: partition.partition(), ..found });
        query.from = Vec::from_iter(query.from.into_iter().max());
    }
    let mut others_since = None;
    if let [from] = query.from[..] {
        let partition = partition_of(&browser.service, &topic, from).await?;
        query.from[0].partition = partition.partition();
        if partitions.len() > 1 {
            let one = Query { from: vec![from], limit: Some(1), cut: Some(0), ..Query::default() };
            others_since = Some(
                browser
                    .page(&partition, &one)
                    .await?
                    .messages
                    .pop()
                    .ok_or_else(|| missing(&topic, from))?
                    .time,
            );
        }
    }
    let mut merge = Merge::default();
    merge.begin(partitions.len());
    let mut lines = Lines {
        browser,
        topic,
        partitions,
        is_partitioned,
        query,
        others_since,
        merge,
        began: now,
        progress_sent_at: now,
        retry_timeout: Duration::ZERO,
        is_over: false,
        is_found: false,
        not_found: None,
    };
    // The first chunk is built before the response starts, so that an immediate failure gets a proper HTTP
    // status.
    let mut first = Vec::new();
    lines.fill(&mut first).await?;
    lines.retry_timeout = RETRY_TIMEOUT;
    let chunks = stream::iter([first]).chain(stream::unfold(lines, Lines::next)).map(Ok::<_, Infallible>);
    Ok((Extension(ErrorTrailer(error_line)), JsonLines(Body::from_stream(chunks))))
}

fn error_line(reason: String) -> Vec<u8> {
    let mut line = serde_json::to_vec(&Line::Error(reason)).expect("a string can be serialized");
    line.push(b'\n');
    line
}

struct Lines {
    browser: Browser,
    topic: TopicName,
    partitions: Vec<TopicName>,
    /// Whether the partitions belong to a partitioned topic, so that some may never have been used.
    is_partitioned: bool,
    /// The search query. Its `limit` is decremented for each message that is sent.
    query: Query,
    /// The start time for the partitions that `from` does not name.
    others_since: Option<String>,
    merge: Merge,
    began: Duration,
    /// The time at which the last progress line was sent.
    progress_sent_at: Duration,
    retry_timeout: Duration,
    is_over: bool,
    /// Whether at least one partition has returned a page.
    is_found: bool,
    /// The 404 from a partition that does not have the subscription. It is returned only if no partition has
    /// it.
    not_found: Option<AdminError>,
}

impl Lines {
    async fn next(mut self) -> Option<(Vec<u8>, Self)> {
        if self.is_over {
            return None;
        }
        tokio::task::yield_now().await;
        let mut chunk = Vec::new();
        if let Err(error) = self.fill(&mut chunk).await {
            self.write(&Line::Error(error.to_string()), &mut chunk);
        }
        Some((chunk, self))
    }

    async fn fill(&mut self, chunk: &mut Vec<u8>) -> AdminResult<()> {
        while !self.is_over && chunk.len() < CHUNK_BYTES {
            let now = self.browser.service.clock.now();
            if now >= self.progress_sent_at + POLL_INTERVAL && self.merge.has_begun() {
                self.progress_sent_at = now;
                self.write(&Line::Progress(self.merge.progress()), chunk);
                break;
            }
            let is_late = self.query.seconds.is_some_and(|seconds| (now - self.began).as_secs() >= seconds);
            let is_done = (is_late || self.query.limit == Some(0)) && self.merge.has_begun();
            match if is_done { Step::End } else { self.merge.step() } {
                Step::Emit(message) => {
                    self.query.limit = self.query.limit.map(|left| left - 1);
                    self.write(&Line::Message(message), chunk);
                }
                Step::Read { source, from } => {
                    let page = self.read(&self.partitions[source].clone(), from).await?;
                    self.merge.on_page(source, page);
                    if let Some(not_found) =
                        self.not_found.take_if(|_| self.merge.has_begun() && !self.is_found)
                    {
                        return Err(not_found);
                    }
                }
                Step::End if is_done || !self.query.follow => self.write(
                    &Line::End(Progress { next: self.merge.resume_positions(), ..self.merge.progress() }),
                    chunk,
                ),
                Step::End if !chunk.is_empty() => break,
                Step::End => self.follow().await?,
            }
        }
        Ok(())
    }

    async fn follow(&mut self) -> AdminResult<()> {
        self.browser.service.clock.sleep(POLL_INTERVAL).await;
        // The start conditions are cleared, because all messages of a partition that is added later are new.
        self.query.last = None;
        self.query.since = None;
        self.others_since = None;
        match targets::expand(&self.browser.service, &self.topic).await {
            Ok(partitions) => self.partitions = partitions,
            // The known partitions are followed while the metadata store is unavailable.
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
        self.merge.begin(self.partitions.len());
        Ok(())
    }

    async fn read(&mut self, partition: &TopicName, next: Option<Id>) -> AdminResult<Page> {
        let service = &self.browser.service;
        let start = Id {
            position: Position::new(LedgerId(0), EntryId::ZERO),
            partition: partition.partition(),
            index: None,
        };
        let empty = Search::new(Query::default(), start, start).page;
        // Reading a partition that was never used would create it.
        if (self.is_partitioned || *partition != self.topic)
            && next.is_none_or(|next| next == start)
            && !targets::is_used(service, partition).await?
        {
            return Ok(empty);
        }
        let mut query = Query { page_bytes: Some(self.merge.share() as u64), ..self.query.clone() };
        query.from.retain(|from| from.partition == start.partition);
        match next {
            Some(next) => (query.from, query.since, query.last) = (vec![next], None, None),
            None if query.from.is_empty() => query.since = query.since.or(self.others_since.clone()),
            None => {}
        }
        let deadline = service.clock.now() + self.retry_timeout;
        loop {
            match self.browser.page(partition, &query).await {
                Err(error) if error.is_transient() && service.clock.now() < deadline => {
                    service.clock.sleep(POLL_INTERVAL).await
                }
                Err(error) if error.is_not_found() && next.is_none_or(|next| next == start) => {
                    self.not_found = Some(error);
                    return Ok(empty);
                }
                page => {
                    self.is_found = true;
                    return page;
                }
            }
        }
    }

    fn write(&mut self, line: &Line, chunk: &mut Vec<u8>) {
        self.is_over = matches!(line, Line::End(_) | Line::Error(_));
        serde_json::to_writer(&mut *chunk, line)
            .expect("a line contains only strings and numbers, so it always serializes");
        chunk.push(b'\n');
    }
}
