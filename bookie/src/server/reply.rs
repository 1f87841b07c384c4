//! Executes reads and builds the responses of both protocol versions.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::v3::{self, BkPacketHeader};
use magnetar_proto_bookkeeper::{Code, v2};

use super::Shared;
use super::outbound::Queue;
use super::read_queue::QueuedRead;
use super::v3::response::{self, ReportedLac};
use crate::cache::Span;
use crate::engine::{EntryLocation, Lookup, Turn, is_entry};

/// The fixed size of a batch read response as clients count it, and the per-entry overhead.
const BATCH_FIXED_BYTES: usize = 36;
const BATCH_ENTRY_BYTES: usize = 4;

/// Maximum size of a batch read response, regardless of the client's limit. This is BookKeeper's default.
const BATCH_BYTES_MAX: usize = 5 << 20;

/// A complete response in either protocol version.
pub(crate) enum Reply {
    V2(v2::Response),
    V3(Box<v3::Response>),
}

impl Reply {
    /// Returns whether the response reports success.
    pub(super) fn is_ok(&self) -> bool {
        match self {
            Reply::V2(
                v2::Response::Add { code, .. }
                | v2::Response::Read { code, .. }
                | v2::Response::BatchRead { code, .. },
            ) => *code == Code::Ok,
            Reply::V2(v2::Response::Auth(_)) => true,
            Reply::V3(response) => response.status == Code::Ok.to_v3() as i32,
        }
    }

    /// Returns the total size of the entry bodies in the response.
    pub(super) fn body_bytes(&self) -> usize {
        match self {
            Reply::V2(v2::Response::Read { body: Some(body), .. }) => body.len(),
            Reply::V2(v2::Response::BatchRead { bodies, .. }) => {
                bodies.iter().map(|body| BATCH_ENTRY_BYTES + body.len()).sum()
            }
            Reply::V2(_) => 0,
            Reply::V3(response) => {
                let read = response.read_response.as_ref().and_then(|read| read.body.as_ref());
                let last = response.read_lac_response.as_ref().and_then(|lac| lac.last_entry_body.as_ref());
                read.or(last).map_or(0, Bytes::len)
            }
        }
    }

    /// Appends the encoded response to `queue` and returns its size in bytes.
    pub(super) fn queue(self, queue: &mut Queue) -> usize {
        match self {
            Reply::V2(v2::Response::Read { code, ledger_id, entry_id, body: Some(body) }) => {
                let bytes = body.len();
                queue.push(|out| v2::encode_read_header(code, ledger_id, entry_id, bytes, out), Some(body))
            }
            Reply::V2(v2::Response::BatchRead { code, ledger_id, first_entry, request_id, mut bodies }) => {
                queue.attach(request_id, &mut bodies);
                let bytes = bodies.iter().map(|body| BATCH_ENTRY_BYTES + body.len()).sum();
                let header = |out: &mut BytesMut| {
                    v2::encode_batch_read_header(code, ledger_id, first_entry, request_id, bytes, out);
                };
                let mut queued = queue.push(header, None);
                for body in bodies {
                    let size = u32::try_from(body.len())
                        .expect("the frame limit keeps the length of an entry body within a u32");
                    queued += queue.push(|out| out.put_u32(size), Some(body));
                }
                queued
            }
            Reply::V2(response) => queue.push(|out| v2::encode_response(&response, out), None),
            Reply::V3(response) => queue.push(|out| v3::encode(&*response, out), None),
        }
    }
}

/// A read request, with the fields that its response must echo.
#[derive(Clone)]
pub(crate) enum ReadOp {
    V2One {
        ledger: LedgerId,
        entry: Option<EntryId>,
    },
    V2Batch {
        ledger: LedgerId,
        first: EntryId,
        request_id: i64,
        count_max: usize,
        bytes_max: usize,
    },
    V3One {
        header: BkPacketHeader,
        ledger: LedgerId,
        entry: Option<EntryId>,
        with_lac: bool,
    },
    /// A tailing read, which returns the LAC and also the entry that follows `after` if that entry is
    /// confirmed.
    V3Next {
        header: BkPacketHeader,
        ledger: LedgerId,
        after: Option<EntryId>,
        /// The time at which the LAC advanced beyond `after` during a long poll, in Unix milliseconds.
        lac_moved_ms: Option<u64>,
    },
    V3ReadLac {
        header: BkPacketHeader,
        ledger: LedgerId,
    },
}

/// The reason why an entry body could not be fetched.
pub(super) enum Miss {
    Code(Code),
    /// This view cannot return the entry, because it is only on disk or must be copied.
    Disk,
}

/// A source of entries and LACs from which read responses are built.
pub(super) trait View {
    /// Returns the body of an entry, or of the ledger's last entry if `entry` is `None`.
    fn fetch(&mut self, ledger: LedgerId, entry: Option<EntryId>) -> Result<Bytes, Miss>;
    fn last_add_confirmed(&mut self, ledger: LedgerId) -> Option<EntryId>;
    fn explicit_lac(&mut self, ledger: LedgerId) -> Option<Bytes>;
}

/// A view that reads only from memory, under the engine lock.
impl<T: Send + 'static> View for Turn<'_, T> {
    fn fetch(&mut self, ledger: LedgerId, entry: Option<EntryId>) -> Result<Bytes, Miss> {
        match self.lookup_counted(ledger, entry) {
            Lookup::Cached(body) if body.tail.is_none() => Ok(body.head),
            // An entry with a shared tail must be copied, which the read queue does outside the lock.
            Lookup::Cached(_) | Lookup::OnDisk(_) => Err(Miss::Disk),
            absent => Err(Miss::Code(absence(&absent))),
        }
    }

    fn last_add_confirmed(&mut self, ledger: LedgerId) -> Option<EntryId> {
        Turn::last_add_confirmed(self, ledger)
    }

    fn explicit_lac(&mut self, ledger: LedgerId) -> Option<Bytes> {
        Turn::explicit_lac(self, ledger)
    }
}

/// Returns the status code for an entry that was not found. An entry that may exist gets an I/O error and is
/// never reported as absent.
pub(super) fn absence(lookup: &Lookup) -> Code {
    match lookup {
        Lookup::NoEntry => Code::NoEntry,
        Lookup::NoLedger => Code::NoLedger,
        Lookup::Unknown | Lookup::Cached(_) | Lookup::OnDisk(_) => Code::Io,
    }
}

/// A view that also reads from disk, and must therefore run on a blocking thread.
struct DiskView<'a> {
    shared: &'a Shared,
    /// Whether the entry after the current one has also been requested.
    next_requested: bool,
    /// The most recently read span, which often contains the next entry too, and the entry id up to which the
    /// span is known to hold the newest copies.
    span: Option<(Arc<Span>, EntryId)>,
}

impl DiskView<'_> {
    fn read(&mut self, ledger: LedgerId, place: &EntryLocation) -> Result<Bytes, Miss> {
        let metrics = self.shared.shards.metrics();
        let begun = metrics.now();
        let span = self.shared.shards.of(ledger).read(place, self.next_requested);
        metrics.storage.read_log.ended(metrics.now() - begun, &span);
        let span = span.map_err(|error| {
            tracing::error!(
                %ledger,
                entry = %place.entry(),
                %error,
                "could not read an entry from its entry log; returning an I/O error to the client"
            );
            Miss::Code(Code::Io)
        })?;
        let body = body_in(&span, ledger, place.entry()).ok_or(Miss::Code(Code::Io));
        self.span = Some((span, place.stretch_end()));
        body
    }
}

fn body_in(span: &Span, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
    let body = span.body(ledger, entry)?;
    assert!(is_entry(&body, ledger, entry), "a read must return the entry that was requested");
    Some(body)
}

impl View for DiskView<'_> {
    fn fetch(&mut self, ledger: LedgerId, entry: Option<EntryId>) -> Result<Bytes, Miss> {
        if let Some(((span, end), entry)) = self.span.as_ref().zip(entry)
            && entry < *end
            && let Some(body) = body_in(span, ledger, entry)
        {
            return Ok(body);
        }
        let found = self.shared.shards.of(ledger).turn().lookup(ledger, entry);
        match found {
            Lookup::Cached(body) => Ok(body.into_bytes()),
            Lookup::OnDisk(place) => self.read(ledger, &place),
            absent => Err(Miss::Code(absence(&absent))),
        }
    }

    fn last_add_confirmed(&mut self, ledger: LedgerId) -> Option<EntryId> {
        self.shared.shards.of(ledger).turn().last_add_confirmed(ledger)
    }

    fn explicit_lac(&mut self, ledger: LedgerId) -> Option<Bytes> {
        self.shared.shards.of(ledger).turn().explicit_lac(ledger)
    }
}

/// Executes reads from the front of `reads` until the responses hold `bytes_max` bytes of entries or the
/// connection closes. Blocks on disk I/O.
pub(super) fn read_from_disk(
    shared: &Shared,
    reads: &mut VecDeque<QueuedRead>,
    bytes_max: usize,
    is_closed: impl Fn() -> bool,
) -> Vec<Reply> {
    let mut view = DiskView { shared, next_requested: false, span: None };
    let metrics = shared.shards.metrics();
    let mut replies = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_max && !is_closed() {
        let Some(QueuedRead { read, kind, since }) = reads.pop_front() else { break };
        view.next_requested = next_requested(&read, reads.front().map(|waiting| &waiting.read));
        if let Ok(reply) = read.reply(&mut view) {
            metrics.server.ended(kind, reply.is_ok(), metrics.now() - since);
            bytes += reply.body_bytes();
            replies.push(reply);
        }
    }
    metrics.server.read_bytes.add(bytes as u64);
    replies
}

/// Returns whether `read` alone, or `read` together with `next`, requests several consecutive entries.
fn next_requested(read: &ReadOp, next: Option<&ReadOp>) -> bool {
    match (read, next) {
        (
            ReadOp::V2One { ledger, entry: Some(entry) },
            Some(ReadOp::V2One { ledger: same, entry: Some(next) }),
        ) => ledger == same && entry.next() == *next,
        (ReadOp::V2Batch { count_max, .. }, _) => *count_max > 1,
        _ => false,
    }
}

impl ReadOp {
    /// Builds the error response with status `code` for a rejected read.
    pub(super) fn reject(&self, code: Code) -> Option<Reply> {
        self.reply(&mut FailingView(code)).ok()
    }

    /// Records the time at which the LAC advanced during a long poll. Clients use this time to measure the
    /// notification delay (see BookKeeper's `LongPollReadEntryProcessorV3`).
    pub(super) fn lac_moved(&mut self, unix_ms: u64) {
        if let ReadOp::V3Next { lac_moved_ms, .. } = self {
            *lac_moved_ms = Some(unix_ms);
        }
    }

    /// Builds the response from the data in `view`. Returns `Err` if the read needs the disk and `view`
    /// cannot read from disk.
    pub(super) fn reply(&self, view: &mut dyn View) -> Result<Reply, NeedsDisk> {
        match self {
            ReadOp::V2One { ledger, entry } => {
                let (code, body) = split(view.fetch(*ledger, *entry))?;
                Ok(Reply::V2(v2::Response::Read { code, ledger_id: *ledger, entry_id: *entry, body }))
            }
            ReadOp::V2Batch { ledger, first, request_id, count_max, bytes_max } => {
                let (code, bodies) =
                    batch(view, *ledger, *first, *count_max, (*bytes_max).min(BATCH_BYTES_MAX))?;
                let ledger_id = *ledger;
                let first_entry = *first;
                let request_id = *request_id;
                Ok(Reply::V2(v2::Response::BatchRead { code, ledger_id, first_entry, request_id, bodies }))
            }
            ReadOp::V3One { header, ledger, entry, with_lac } => {
                let (code, body) = split(view.fetch(*ledger, *entry))?;
                let lac = with_lac.then(|| view.last_add_confirmed(*ledger)).filter(|_| code == Code::Ok);
                let lac = lac.map(ReportedLac::from);
                Ok(response::read(header, code, *ledger, EntryId::option_to_wire(*entry), body, lac))
            }
            ReadOp::V3Next { header, ledger, after, lac_moved_ms } => {
                let lac = view.last_add_confirmed(*ledger);
                let next = after.map_or(EntryId::ZERO, EntryId::next);
                if lac < Some(next) {
                    // Fetch the last entry to distinguish an unknown ledger from a ledger without new
                    // entries.
                    let (code, _) = split(view.fetch(*ledger, None))?;
                    let code = if code == Code::NoEntry { Code::Ok } else { code };
                    return Ok(response::read(
                        header,
                        code,
                        *ledger,
                        EntryId::NONE_ON_WIRE,
                        None,
                        Some(lac.into()),
                    ));
                }
                let (code, body) = split(view.fetch(*ledger, Some(next)))?;
                // In a striped ledger, the next entry may be only on other bookies, so its absence is not an
                // error.
                let code = if code == Code::NoEntry { Code::Ok } else { code };
                let entry = if body.is_some() { next.to_wire() } else { EntryId::NONE_ON_WIRE };
                let lac = ReportedLac { lac, moved_ms: *lac_moved_ms };
                Ok(response::read(header, code, *ledger, entry, body, Some(lac)))
            }
            ReadOp::V3ReadLac { header, ledger } => {
                let (code, last_entry) = split(view.fetch(*ledger, None))?;
                let lac_body = view.explicit_lac(*ledger);
                let code = if lac_body.is_some() && code == Code::NoEntry { Code::Ok } else { code };
                Ok(response::read_lac(header, code, *ledger, lac_body, last_entry))
            }
        }
    }
}

/// The error returned when a read needs the disk and must go to the connection's read queue.
pub(super) struct NeedsDisk;

fn split(fetched: Result<Bytes, Miss>) -> Result<(Code, Option<Bytes>), NeedsDisk> {
    match fetched {
        Ok(body) => Ok((Code::Ok, Some(body))),
        Err(Miss::Code(code)) => Ok((code, None)),
        Err(Miss::Disk) => Err(NeedsDisk),
    }
}

/// Fetches consecutive entries starting at `first`, until an entry is missing or a limit is reached. The
/// first entry is returned regardless of its size.
fn batch(
    view: &mut dyn View,
    ledger: LedgerId,
    first: EntryId,
    count_max: usize,
    bytes_max: usize,
) -> Result<(Code, Vec<Bytes>), NeedsDisk> {
    let mut bodies: Vec<Bytes> = Vec::new();
    let mut bytes = BATCH_FIXED_BYTES;
    let mut entry = first;
    while bodies.len() < count_max && (bytes < bytes_max || bodies.is_empty()) {
        let body = match split(view.fetch(ledger, Some(entry)))? {
            (_, Some(body)) => body,
            (code, None) if bodies.is_empty() => return Ok((code, bodies)),
            _ => break,
        };
        bytes += BATCH_ENTRY_BYTES + body.len();
        if bytes > bytes_max && !bodies.is_empty() {
            break;
        }
        bodies.push(body);
        entry = entry.next();
    }
    Ok((Code::Ok, bodies))
}

/// A view that fails every fetch with the same status code, used to build the response to a rejected read.
struct FailingView(Code);

impl View for FailingView {
    fn fetch(&mut self, _: LedgerId, _: Option<EntryId>) -> Result<Bytes, Miss> {
        Err(Miss::Code(self.0))
    }

    fn last_add_confirmed(&mut self, _: LedgerId) -> Option<EntryId> {
        None
    }

    fn explicit_lac(&mut self, _: LedgerId) -> Option<Bytes> {
        None
    }
}
