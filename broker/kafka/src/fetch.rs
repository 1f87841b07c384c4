//! Fetch: batches from an offset on. A request that finds too little waits, and is woken by its topics.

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

/// Of an answer, whatever a client asks for; and while the memory for all answers is used up.
const ANSWER_BYTES_MAX: usize = 8 << 20;
const SCARCE_BYTES: usize = 64 << 10;

/// A client that has gone is noticed only when its request is answered.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A connection leaves a partition that it has not asked for for so long.
const UNUSED_MAX: Duration = Duration::from_secs(60);

struct Session {
    opened: Opened,
    reader: IndexReader,
    used_at: Duration,
}

/// The partitions that a connection reads.
#[derive(Default)]
pub(super) struct Fetching {
    sessions: HashMap<(Text, i32), Session>,
    /// Each request begins at another partition, so that none takes all the room each time.
    turn: usize,
}

/// One partition of a request.
struct Part {
    answer: Partition,
    /// `None` once it has an error.
    session: Option<Session>,
    next: i64,
    /// Bytes that it may still take.
    room: usize,
}

/// What a request has gathered.
struct Gathered {
    bytes: usize,
    bytes_max: usize,
    /// For those bytes, and for what is being read.
    ticket: Option<Ticket>,
    /// A partition has more than fits: waiting would only hold it up.
    is_behind: bool,
    /// A partition's rate lets it go on at this time.
    resumes_at: Option<Duration>,
    /// The end of the client's `max_wait_ms`, on the broker's clock.
    deadline: Duration,
}

impl Fetching {
    pub(super) fn on_tick(&mut self, now: Duration) {
        self.sessions
            .retain(|_, session| now < session.used_at + UNUSED_MAX && !session.reader.topic().is_closed());
    }

    /// The answer, and its share of the memory for answers.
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
        // The client renews its credentials with a request that waits behind this one.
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

    /// Each with its session, which is opened if need be.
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

    /// What it has gathered is answered without the error, which the next request meets again.
    fn refuse(&mut self, refusal: &Refusal) {
        tracing::debug!(
            topic = self.answer.topic.as_str(),
            partition = self.answer.index,
            reason = refusal.message,
            "refused a fetch"
        );
        self.session = None;
        if self.answer.batches.is_empty() {
            self.answer.error = refusal.code;
        }
    }

    /// Takes what there is, in one read unless the request wants more than it has.
    async fn gather(
        &mut self,
        context: &Context,
        gathered: &mut Gathered,
        bytes_min: usize,
    ) -> Result<(), Refusal> {
        let Some(session) = &mut self.session else { return Ok(()) };
        context.recheck(&mut session.opened, Use::Consume).await?;
        let closed = || Refusal::new(TRY_AGAIN, "the partition was closed here");
        let mut bounds = session.reader.bounds().ok_or_else(closed)?;
        if self.next > bounds.end.cast_signed() {
            // The client will leave its place for this answer. A receipt may have been faster than the bounds.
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
                // A batch without records moves the consumer on.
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

/// Adds batches to the answer for one partition.
struct Taking<'a> {
    answer: &'a mut Partition,
    next: &'a mut i64,
    room: &'a mut usize,
    gathered: &'a mut Gathered,
}

impl Taking<'_> {
    /// Adds the entries that fit, converting those of Pulsar's producers. Returns false if it stopped because the tenant has no
    /// memory for converted entries.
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
            // An answer that has batches already does not wait: it may hold the memory that it would wait for.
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

    /// Returns false if the batch does not fit. The partition then takes nothing more.
    fn add(&mut self, first: u64, end: u64, batch: Bytes) -> bool {
        let gathered = &mut *self.gathered;
        // The first batch of an answer is sent whatever its size, or its consumer would be stuck.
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

    /// How many bytes the next read may bring.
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
