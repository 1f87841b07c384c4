//! The messages of all partitions as one stream of JSON lines. It reads on only when its caller does.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, StreamExt};
use magnetar_common::topic_name::TopicName;
use magnetar_proto::ids::{EntryId, LedgerId, Position};

use super::merge::{Merge, Step};
use super::{Browser, Wanted, missing, partition_of};
use crate::browse::{Id, Line, Page, Progress, Query, Search};
use crate::error::{AdminError, AdminResult};
use crate::extract::Topic;
use crate::streaming::ErrorTrailer;
use crate::targets;

/// Between two looks for new messages, two tries, and two lines of progress.
const PAUSE: Duration = Duration::from_millis(500);
/// For a topic that moves, once the answer has begun.
const PATIENCE: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 64 << 10;

pub(super) async fn messages(
    browser: Browser,
    Topic(topic): Topic,
    Wanted(mut query): Wanted,
) -> AdminResult<Response> {
    let partitions = targets::of_topic(&browser.service, &topic).await?;
    let now = browser.service.clock.now();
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
        query,
        others_since,
        merge,
        began: now,
        told: now,
        patience: Duration::ZERO,
        is_over: false,
        is_found: false,
        refusal: None,
    };
    // What goes wrong at once gets its status code.
    let mut first = Vec::new();
    lines.fill(&mut first).await?;
    lines.patience = PATIENCE;
    let chunks = stream::iter([first]).chain(stream::unfold(lines, Lines::next)).map(Ok::<_, Infallible>);
    let content_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
    Ok((content_type, Extension(ErrorTrailer(error_line)), Body::from_stream(chunks)).into_response())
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
    /// Its limit counts down.
    query: Query,
    /// Where the partitions begin that `from` does not name.
    others_since: Option<String>,
    merge: Merge,
    began: Duration,
    /// When progress was told last.
    told: Duration,
    patience: Duration,
    is_over: bool,
    /// A partition has answered.
    is_found: bool,
    /// That of a partition without the subscription. It counts only if none has it.
    refusal: Option<AdminError>,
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
            if now >= self.told + PAUSE && self.merge.has_begun() {
                self.told = now;
                self.write(&Line::Progress(self.merge.progress()), chunk);
                break;
            }
            let is_late = self.query.seconds.is_some_and(|seconds| (now - self.began).as_secs() >= seconds);
            let is_done = (is_late || self.query.limit == Some(0)) && self.merge.has_begun();
            match if is_done { Step::End } else { self.merge.step() } {
                Step::Give(message) => {
                    self.query.limit = self.query.limit.map(|left| left - 1);
                    self.write(&Line::Message(message), chunk);
                }
                Step::Read { source, from } => {
                    let page = self.read(&self.partitions[source].clone(), from).await?;
                    self.merge.on_page(source, page);
                    if let Some(refusal) = self.refusal.take_if(|_| self.merge.has_begun() && !self.is_found)
                    {
                        return Err(refusal);
                    }
                }
                Step::End if is_done || !self.query.follow => self.write(
                    &Line::End(Progress { next: self.merge.places(), ..self.merge.progress() }),
                    chunk,
                ),
                Step::End if !chunk.is_empty() => break,
                Step::End => self.follow().await?,
            }
        }
        Ok(())
    }

    async fn follow(&mut self) -> AdminResult<()> {
        self.browser.service.clock.sleep(PAUSE).await;
        // Of a partition that is added meanwhile all messages are new.
        (self.query.last, self.query.since, self.others_since) = (None, None, None);
        match targets::of_topic(&self.browser.service, &self.topic).await {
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
        // Asking a partition that was never used would create it.
        if *partition != self.topic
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
        let deadline = service.clock.now() + self.patience;
        loop {
            match self.browser.page(partition, &query).await {
                Err(error) if error.is_transient() && service.clock.now() < deadline => {
                    service.clock.sleep(PAUSE).await
                }
                Err(error) if error.is_not_found() && next.is_none_or(|next| next == start) => {
                    self.refusal = Some(error);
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
        serde_json::to_writer(&mut *chunk, line).expect("texts and numbers");
        chunk.push(b'\n');
    }
}
