//! Handles Fetch, which returns record batches starting at an offset. A request that finds fewer than
//! `min_bytes` waits until one of its partitions has new data.
//!
//! A fetch session (KIP-227) lets requests and responses name only what has changed. It belongs to one connection. A
//! client that reconnects is told that its session is unknown, and starts a new one.

mod gathering;
mod partitions;
mod positions;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{OptionFuture, select_all};
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::{BackgroundReads, Isolation};
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::fetch::{self, Partition};
use magnetar_proto_kafka::frame::Header;

use self::gathering::{FetchProgress, PartitionFetch};
use self::partitions::{PartitionId, Partitions};
use super::REQUEST_ITEMS_MAX;
use super::close_reason::CloseReason;
use super::context::Context;
use super::error::KafkaError;

/// Maximum size of a Fetch response, regardless of the size that the client requests.
pub(super) const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Number of bytes that a Fetch response may still grow by when the memory for responses is scarce.
pub(super) const LOW_MEMORY_BYTES: usize = 64 << 10;

/// Maximum time that a Fetch waits for data. The broker notices a disconnected client only when it sends the
/// response.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Timeout after which a connection closes its reader on a partition that it has not fetched from.
const IDLE_READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The session epoch of a request that begins a fetch session. A negative one means that the request has no session.
const FIRST_EPOCH: i32 = 0;

struct FetchSession {
    id: i32,
    /// The epoch of the next request.
    epoch: i32,
    used_at: Duration,
}

/// The fetch state of one connection.
#[derive(Default)]
pub(super) struct FetchState {
    partitions: Partitions,
    /// The charge for the memory of `partitions`.
    charge: Option<Charge>,
    /// The partitions that the last request has left reading from an object store.
    background_reads: Vec<PartitionId>,
    session: Option<FetchSession>,
    /// Counter that rotates the partition that is read first, so that one partition cannot fill every
    /// response.
    turn: usize,
}

/// Converts a size or a count from a request, in which a negative one means 0.
pub(super) fn size(number: i32) -> usize {
    number.max(0).unsigned_abs() as usize
}

/// Returns the time for which a request may wait for records. It ends when the credentials expire, because the client's
/// request to renew them is queued behind this one.
pub(super) fn wait_of(context: &Context, max_wait_ms: i32) -> Duration {
    let wait_max = context.session.time_left().map_or(WAIT_MAX, |left| left.min(WAIT_MAX));
    Duration::from_millis(size(max_wait_ms) as u64).min(wait_max)
}

/// Converts the `isolation_level` of a request.
pub(super) fn isolation(level: i8) -> Isolation {
    if level == 0 { Isolation::Uncommitted } else { Isolation::Committed }
}

fn count_by_rack(context: &Context, request: &fetch::Request, bytes: usize) {
    let service = &context.service;
    let theirs = request.rack_id.as_bytes();
    let Some(own) = service.config.rack.as_ref().filter(|_| !theirs.is_empty()) else { return };
    let meters = &service.meters;
    let counter =
        if own.as_bytes() == theirs { &meters.fetched_in_own_rack } else { &meters.fetched_in_other_racks };
    counter.fetch_add(bytes as u64, Ordering::Relaxed);
}

impl FetchState {
    pub(super) fn is_empty(&self) -> bool {
        !self.partitions.has_readers()
    }

    pub(super) fn on_tick(&mut self, now: Duration) {
        self.session.take_if(|session| now >= session.used_at + IDLE_READER_TIMEOUT);
        if self.session.is_none() {
            self.partitions.clear_list();
        }
        self.partitions.close_unused(|listed_at| now >= listed_at + IDLE_READER_TIMEOUT);
        if let Some(charge) = &mut self.charge {
            charge.set(self.partitions.bytes());
        }
    }

    /// Drops what only the last request has needed, and charges the tenant for the rest.
    fn end_request(&mut self, context: &Context) {
        if self.session.is_none() {
            self.partitions.clear_list();
            self.partitions.trim();
        }
        let charge = self.charge.get_or_insert_with(|| context.session.account().charge(Purpose::Clients, 0));
        charge.set(self.partitions.bytes());
    }

    /// Returns whether the listed partitions may stay in memory between requests. A session never grows beyond the tenant's
    /// share; its client then goes on without one.
    fn may_keep_session(&self, context: &Context) -> bool {
        let growth = self.partitions.bytes().saturating_sub(self.charge.as_ref().map_or(0, Charge::bytes));
        self.partitions.fits_a_session()
            && (growth == 0 || context.session.account().check_memory(Purpose::Clients, growth).is_ok())
    }

    /// Handles a Fetch request. Returns the encoded response, which the caller must charge at once.
    pub(super) async fn fetch(
        &mut self,
        context: &Context,
        header: &Header,
        body: Bytes,
    ) -> Result<Vec<Bytes>, CloseReason> {
        let request = fetch::read(body, header.version, REQUEST_ITEMS_MAX)?;
        let clock = &context.service.clock;
        let now = clock.now();
        if let Err(code) = self.list_partitions(context, &request, now) {
            self.session = None;
            self.end_request(context);
            return Ok(fetch::answer(header, code, &[]));
        }
        let deadline = now + wait_of(context, request.max_wait_ms);
        let isolation = isolation(request.isolation_level);
        let bytes_min = size(request.min_bytes);
        let mut parts = Vec::new();
        self.add_due(context, isolation, &mut parts).await;
        for unrequested in self.background_reads.drain(..) {
            if let Some(open) = self.partitions.reader(unrequested) {
                open.reader.cancel_background_read();
            }
        }
        let mut progress = FetchProgress {
            bytes: 0,
            bytes_max: size(request.max_bytes).min(RESPONSE_BYTES_MAX),
            last_batch_bytes: 0,
            charge: context.session.account().charge(Purpose::Responses, 0),
            is_behind: false,
            resumes_at: None,
            background_reads: 0,
            deadline,
        };
        self.turn = self.turn.wrapping_add(1);
        loop {
            progress.resumes_at = None;
            progress.background_reads = parts
                .iter()
                .flat_map(|part| &part.open)
                .filter(|open| open.reader.has_background_read())
                .count();
            let first = self.turn % parts.len().max(1);
            for at in (first..parts.len()).chain(0..first) {
                if let Err(error) = parts[at].gather(context, &mut progress, bytes_min).await {
                    parts[at].fail(&error);
                }
            }
            let has_error = parts.iter().any(|part| part.open.is_none());
            if has_error
                || self.partitions.is_list_empty()
                || progress.is_behind
                || progress.bytes >= bytes_min
            {
                break;
            }
            let now = clock.now();
            if now >= deadline {
                break;
            }
            let until = progress.resumes_at.map_or(deadline, |at| at.min(deadline));
            let changes = Vec::from_iter(
                parts.iter_mut().filter_map(|part| Some(Box::pin(part.open.as_mut()?.reader.changed()))),
            );
            let changes = OptionFuture::from((!changes.is_empty()).then(|| select_all(changes).map(drop)));
            tokio::select! {
                biased;
                () = self.partitions.woken() => {}
                Some(()) = changes => {}
                () = clock.sleep(until.saturating_sub(now)) => {}
            }
            self.add_due(context, isolation, &mut parts).await;
        }
        count_by_rack(context, &request, progress.bytes);
        let response = self.respond(context, header, parts, request.session_epoch > FIRST_EPOCH);
        self.end_request(context);
        Ok(response)
    }

    /// Begins, continues or ends the fetch session, and lists the partitions that the response is about. After an error, the
    /// caller drops the session.
    fn list_partitions(
        &mut self,
        context: &Context,
        request: &fetch::Request,
        now: Duration,
    ) -> Result<(), Code> {
        let service = &context.service;
        if request.session_epoch > FIRST_EPOCH {
            let session = self.session.as_mut().filter(|session| session.id == request.session_id);
            let session = session.ok_or(Code::FetchSessionIdNotFound)?;
            if request.session_epoch != session.epoch {
                return Err(Code::InvalidFetchSessionEpoch);
            }
            session.epoch = session.epoch.checked_add(1).unwrap_or(1);
            self.partitions.change_list(request, now);
            if !self.may_keep_session(context) {
                return Err(Code::FetchSessionIdNotFound);
            }
        } else {
            self.partitions.replace_list(request, now);
            self.session = None;
            if request.session_epoch == FIRST_EPOCH && self.may_keep_session(context) {
                let id = (service.random.next_u64() >> 33) as i32 | 1;
                self.session = Some(FetchSession { id, epoch: FIRST_EPOCH + 1, used_at: now });
            }
        }
        self.partitions
            .set_conditions(service.policies.changes().count(), isolation(request.isolation_level));
        self.partitions.trim();
        Ok(())
    }

    /// Adds the partitions that may have news to `parts`, and opens a reader for each one that has none.
    async fn add_due(&mut self, context: &Context, isolation: Isolation, parts: &mut Vec<PartitionFetch>) {
        let known = parts.len();
        self.partitions.take_due(|taken| parts.push(PartitionFetch::new(taken, isolation)));
        let unopened = parts[known..].iter_mut().filter(|part| part.open.is_none());
        let opening = Vec::from_iter(unopened.map(|part| Box::pin(part.open_reader(context))));
        if opening.is_empty() {
            return;
        }
        stream::iter(opening).buffer_unordered(TOPICS_AT_A_TIME).count().await;
        for part in &mut parts[known..] {
            if part
                .open
                .as_ref()
                .is_some_and(|open| self.partitions.take_stale(part.id, open.incarnation, part.next))
            {
                let reason = "the offset belongs to a deleted topic of this name";
                part.fail(&KafkaError::new(Code::OffsetOutOfRange, reason));
            }
        }
    }

    /// Keeps the readers, and encodes the response. An incremental one omits the partitions without news.
    fn respond(
        &mut self,
        context: &Context,
        header: &Header,
        mut parts: Vec<PartitionFetch>,
        is_incremental: bool,
    ) -> Vec<Bytes> {
        let mut responses = Vec::new();
        let mut stable = Vec::new();
        if is_incremental {
            parts.sort_by(|one, other| one.response.topic.as_bytes().cmp(other.response.topic.as_bytes()));
        } else {
            let listed = self.partitions.in_request_order();
            responses.reserve(listed.len());
            stable.reserve(listed.len());
            for ((topic, index), bounds) in listed {
                let start = bounds.start.cast_signed();
                let end = bounds.end.cast_signed();
                let topic = topic.clone();
                responses.push(Partition {
                    topic,
                    index: *index,
                    error: Code::None,
                    start,
                    end,
                    batches: Vec::new(),
                });
                stable.push(bounds.stable.cast_signed());
            }
        }
        for part in parts {
            if let Some(open) = &part.open {
                self.partitions.note_served(
                    part.id,
                    open.incarnation,
                    part.requested..=part.next.max(part.requested),
                );
                if open.reader.has_background_read() {
                    self.background_reads.push(part.id);
                }
            }
            context.count_error(part.response.error);
            let idle_offset = part.idle_offset();
            let has_new_bounds = self.partitions.put_back(part.id, part.open, part.bounds, idle_offset);
            if !is_incremental {
                let place = self.partitions.place_in_request(part.id);
                responses[place] = part.response;
                stable[place] = part.stable;
            } else if has_new_bounds || part.response.error != Code::None || !part.response.batches.is_empty()
            {
                responses.push(part.response);
                stable.push(part.stable);
            }
        }
        let session_id = self.session.as_mut().map_or(0, |session| {
            session.used_at = context.service.clock.now();
            session.id
        });
        fetch::answer_in_session(header, Code::None, session_id, &responses, stable.into_iter())
    }
}
