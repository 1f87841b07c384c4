//! Handles Fetch, which returns record batches starting at an offset. A request that finds fewer than
//! `min_bytes` waits until one of its partitions has new data.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_all;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_message::{Entry, Form};
use magnetar_broker_topic::{IndexReader, Read};
use magnetar_common::budget::Ticket;
use magnetar_proto::kafka::fetch::{self, Partition};
use magnetar_proto::kafka::frame::{Header, RequestError};
use magnetar_proto::kafka::messages::fetch_request::FetchRequestData;
use magnetar_proto::kafka::{Code, Text, batch};

use super::NAMED_MAX;
use super::connection::End;
use super::context::{Context, Opened, Use};
use super::produce::owned;
use super::refusal::{Refusal, TRY_AGAIN};

/// Maximum size of a Fetch response, regardless of the size that the client requests.
const ANSWER_BYTES_MAX: usize = 8 << 20;
const SCARCE_BYTES: usize = 64 << 10;

/// Maximum time that a Fetch waits for data. The broker notices a disconnected client only when it sends the
/// response.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Timeout after which a connection closes its reader on a partition that it has not fetched from.
const UNUSED_MAX: Duration = Duration::from_secs(60);

struct Session {
    opened: Opened,
    reader: IndexReader,
    used_at: Duration,
}

/// The fetch state of one connection: an open reader for each partition that it fetches from.
#[derive(Default)]
pub(super) struct Fetching {
    sessions: HashMap<(Text, i32), Session>,
    /// Counter that rotates the partition that is read first, so that one partition cannot fill every
    /// response.
    turn: usize,
}

/// The progress of one partition within a Fetch request.
struct Part {
    answer: Partition,
    /// The partition's reader. `None` after an error on this partition.
    session: Option<Session>,
    next: i64,
    /// Number of bytes that this partition may still add to the response.
    room: usize,
}

/// The progress of a Fetch request across all its partitions.
struct Gathered {
    bytes: usize,
    bytes_max: usize,
    /// The memory reserved for the collected bytes and for the read in progress.
    ticket: Option<Ticket>,
    /// Whether a partition has more data than fits in the response. If so, the response is sent without
    /// waiting.
    is_behind: bool,
    /// The earliest time at which a throttled partition may be read again.
    resumes_at: Option<Duration>,
    /// The time at which the client's `max_wait_ms` expires, on the broker's clock.
    deadline: Duration,
}

impl Fetching {
    pub(super) fn on_tick(&mut self, now: Duration) {
        self.sessions
            .retain(|_, session| now < session.used_at + UNUSED_MAX && !session.reader.topic().is_closed());
    }

    /// Handles a Fetch request. Returns the encoded response and its memory reservation, which the caller
    /// holds until the response is written.
    pub(super) async fn fetch(
        &mut self,
        context: &Context,
        header: &Header,
        mut body: Bytes,
    ) -> Result<(Vec<Bytes>, Option<Ticket>), End> {
        let request = FetchRequestData::read(&mut body, header.version)?;
        if request.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() > NAMED_MAX {
            return Err(RequestError::TooMany(NAMED_MAX).into());
        }
        if request.session_id != 0 {
            return Ok((fetch::answer(header, Code::FetchSessionIdNotFound, &[]), None));
        }
        let (clock, size) = (&context.service.clock, |bytes: i32| bytes.max(0).unsigned_abs() as usize);
        // The wait ends when the credentials expire, because the client's request to renew them is queued
        // behind this one.
        let wait_max = context.session.time_left().map_or(WAIT_MAX, |left| left.min(WAIT_MAX));
        let deadline = clock.now() + Duration::from_millis(size(request.max_wait_ms) as u64).min(wait_max);
        let mut parts = self.parts(context, &request).await;
        let mut gathered = Gathered {
            bytes: 0,
            bytes_max: size(request.max_bytes).min(ANSWER_BYTES_MAX),
            ticket: None,
            is_behind: false,
            resumes_at: None,
            deadline,
        };
        self.turn = self.turn.wrapping_add(1);
        loop {
            gathered.resumes_at = None;
            let first = self.turn % parts.len().max(1);
            for at in (first..parts.len()).chain(0..first) {
                if let Err(refusal) = parts[at].gather(context, &mut gathered, size(request.min_bytes)).await
                {
                    parts[at].refuse(&refusal);
                }
            }
            let has_error = parts.iter().any(|part| part.session.is_none());
            if has_error
                || parts.is_empty()
                || gathered.is_behind
                || gathered.bytes >= size(request.min_bytes)
                || clock.now() >= deadline
            {
                break;
            }
            let until = gathered.resumes_at.map_or(deadline, |at| at.min(deadline));
            let news =
                parts.iter_mut().filter_map(|part| Some(Box::pin(part.session.as_mut()?.reader.changed())));
            tokio::select! {
                biased;
                _ = select_all(news) => {}
                () = clock.sleep(until.saturating_sub(clock.now())) => {}
            }
        }
        let (used_at, mut answers) = (clock.now(), Vec::with_capacity(parts.len()));
        for Part { answer, session, .. } in parts {
            let key = || owned(&(answer.topic.clone(), answer.index));
            self.sessions.extend(
                session
                    .filter(|_| self.sessions.len() < NAMED_MAX)
                    .map(|session| (key(), Session { used_at, ..session })),
            );
            answers.push(answer);
        }
        Ok((fetch::answer(header, Code::None, &answers), gathered.ticket))
    }

    /// Returns the initial state of each partition in the request, and opens a reader for each partition that
    /// has none.
    async fn parts(&mut self, context: &Context, request: &FetchRequestData) -> Vec<Part> {
        let mut parts = Vec::new();
        for (topic, asked) in
            request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|asked| (&topic.topic, asked)))
        {
            let session = self.sessions.remove(&(topic.clone(), asked.partition));
            parts.push(Part {
                answer: Partition {
                    topic: topic.clone(),
                    index: asked.partition,
                    error: Code::None,
                    start: -1,
                    end: -1,
                    batches: Vec::new(),
                },
                session: session.filter(|session| !session.reader.topic().is_closed()),
                next: asked.fetch_offset,
                room: asked.partition_max_bytes.max(0).unsigned_abs() as usize,
            });
        }
        if parts.iter().any(|part| part.session.is_none()) {
            let opening = Vec::from_iter(
                parts
                    .iter_mut()
                    .filter(|part| part.session.is_none())
                    .map(|part| Box::pin(part.open(context))),
            );
            stream::iter(opening).buffer_unordered(TOPICS_AT_A_TIME).count().await;
        }
        parts
    }
}

impl Part {
    async fn open(&mut self, context: &Context) {
        let enter = |opened: Opened| async {
            Ok(Session { reader: opened.handle.index_reader().await?, opened, used_at: Duration::ZERO })
        };
        match context.open(self.answer.topic.as_str(), self.answer.index, Use::Consume, enter).await {
            Ok(session) => self.session = Some(session),
            Err(refusal) => self.refuse(&refusal),
        }
    }

    /// Stops reading this partition after an error. If batches were already collected, they are returned
    /// without the error, and the next request hits the error again.
    fn refuse(&mut self, refusal: &Refusal) {
        tracing::debug!(
            topic = self.answer.topic.as_str(),
            partition = self.answer.index,
            reason = refusal.message,
            "could not fetch from a partition"
        );
        self.session = None;
        if self.answer.batches.is_empty() {
            self.answer.error = refusal.code;
        }
    }

    /// Adds this partition's available batches to the response. Reads once, and again only while the response
    /// is smaller than `bytes_min`.
    async fn gather(
        &mut self,
        context: &Context,
        gathered: &mut Gathered,
        bytes_min: usize,
    ) -> Result<(), Refusal> {
        let Some(session) = &mut self.session else { return Ok(()) };
        context.recheck(&mut session.opened, Use::Consume).await?;
        let closed = || Refusal::new(TRY_AGAIN, "the partition was closed on this broker");
        let mut bounds = session.reader.bounds().ok_or_else(closed)?;
        if self.next > bounds.end.cast_signed() {
            // OFFSET_OUT_OF_RANGE makes the client reset its position, so the bounds are read again first. A
            // produce response may have reached the client before the reader's bounds were updated.
            context.check_owned(&session.opened.topic)?;
            bounds = *session.reader.topic().index().await?.borrow();
        }
        (self.answer.start, self.answer.end) = (bounds.start.cast_signed(), bounds.end.cast_signed());
        if !(self.answer.start..=self.answer.end).contains(&self.next) {
            return Err(Code::OffsetOutOfRange.into());
        }
        while self.next < self.answer.end && gathered.takes_more(self.room) {
            let wanted = gathered.reserve(context, self.room);
            let read = session.reader.read(self.next.unsigned_abs(), wanted).await?;
            let mut taking =
                Taking { answer: &mut self.answer, next: &mut self.next, room: &mut self.room, gathered };
            match read {
                Read::Entries(entries) => {
                    if !taking.add_entries(&entries, &mut session.reader, context).await? {
                        // Other partitions may have something that needs no conversion.
                        gathered.is_behind |= gathered.bytes > 0;
                        break;
                    }
                }
                // An empty batch advances the consumer past the gap in the offsets.
                Read::Gap(end) => _ = taking.add(end - 1, end, batch::build(&[], 0)),
                Read::Wait(until) => {
                    gathered.resumes_at = Some(gathered.resumes_at.map_or(until, |at| at.min(until)));
                    break;
                }
            }
            if gathered.bytes >= bytes_min {
                break;
            }
        }
        gathered.ticket.iter_mut().for_each(|ticket| ticket.keep(gathered.bytes));
        self.answer.end = self.answer.end.max(self.next);
        gathered.is_behind |= self.next < self.answer.end && !gathered.takes_more(self.room);
        Ok(())
    }
}

/// A helper that appends batches to one partition's response and updates the byte limits.
struct Taking<'a> {
    answer: &'a mut Partition,
    next: &'a mut i64,
    room: &'a mut usize,
    gathered: &'a mut Gathered,
}

impl Taking<'_> {
    /// Adds the entries that fit, and converts entries from Pulsar producers to Kafka batches. Returns false
    /// if it stopped because the tenant has no memory left for converted entries.
    async fn add_entries(
        &mut self,
        mut entries: &[Entry],
        reader: &mut IndexReader,
        context: &Context,
    ) -> Result<bool, Refusal> {
        while let Some(first) = entries.first().filter(|_| self.gathered.takes_more(*self.room)) {
            if Form::Kafka.fits(first) {
                self.add(first.index, first.end_index(), first.bytes.clone());
                entries = &entries[1..];
                continue;
            }
            // A response that already has batches does not wait for memory, because it may itself hold the
            // memory that it would wait for.
            let (clock, deadline) = (&context.service.clock, self.gathered.deadline);
            let may_wait = self.gathered.bytes == 0;
            let timeout = async move {
                if may_wait {
                    clock.sleep(deadline.saturating_sub(clock.now())).await;
                }
            };
            let converted = reader.converter().await?.convert(entries, Form::Kafka, timeout).await?;
            if converted.is_empty() {
                return Ok(false);
            }
            let (stored, rest) = entries.split_at(converted.len());
            entries = rest;
            let mut expanded = 0;
            for (stored, converted) in stored.iter().zip(converted) {
                let growth = converted.bytes.len().saturating_sub(stored.bytes.len());
                if !self.add(stored.index, stored.end_index(), converted.bytes) {
                    break;
                }
                expanded += growth;
            }
            if expanded > 0 {
                reader.count_expansion(expanded).await?;
            }
        }
        Ok(true)
    }

    /// Appends a batch to the response. Returns false if the batch does not fit; no further batch of this
    /// partition is then accepted.
    fn add(&mut self, first: u64, end: u64, batch: Bytes) -> bool {
        let gathered = &mut *self.gathered;
        // The first batch of a response is sent regardless of its size, because its consumer would otherwise
        // be stuck.
        if gathered.bytes > 0
            && (batch.len() > *self.room || gathered.bytes + batch.len() > gathered.bytes_max)
        {
            *self.room = 0;
            return false;
        }
        *self.room = self.room.saturating_sub(batch.len());
        gathered.bytes += batch.len();
        *self.next = end.cast_signed();
        self.answer.batches.push((first.cast_signed(), batch));
        true
    }
}

impl Gathered {
    fn takes_more(&self, room: usize) -> bool {
        self.bytes == 0 || (room > 0 && self.bytes < self.bytes_max)
    }

    /// Reserves response memory for the next read, and returns the maximum number of bytes to read.
    fn reserve(&mut self, context: &Context, room: usize) -> usize {
        let wanted = room.min(self.bytes_max.saturating_sub(self.bytes));
        match (context.front.unsent.try_acquire(wanted), &mut self.ticket) {
            (Some(more), Some(ticket)) => ticket.merge(more),
            (Some(first), none) => *none = Some(first),
            (None, _) => self.bytes_max = self.bytes_max.min(self.bytes + SCARCE_BYTES),
        }
        wanted.min(self.bytes_max.saturating_sub(self.bytes))
    }
}
