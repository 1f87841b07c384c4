//! Adds entries over one connection as fast as its window allows, with minimal client CPU time.
//!
//! Frames are encoded once. Each add only writes its ids into the next frame and passes the slice to the
//! kernel. Entries have no digest (BookKeeper's `DUMMY` type), which is fine because a bookie never checks
//! it. The measurements run all writers on one thread.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BytesMut};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest, DigestType, HEADER_BYTES, MASTER_KEY_BYTES};
use magnetar_proto_bookkeeper::v2::{Flags, encode_add_header};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// The master key of every ledger.
const KEY: [u8; MASTER_KEY_BYTES] = [7; MASTER_KEY_BYTES];

/// Size of the buffer of encoded frames, which is the most that one system call writes.
const FRAMES_BYTES: usize = 512 << 10;

/// Offset of the entry body in a frame, after the length prefix, packet header and master key.
const BODY_AT: usize = 4 + 4 + MASTER_KEY_BYTES;

/// Size of an add response, including its length prefix. A successful response starts with `SUCCESS_PREFIX`.
const RESPONSE_BYTES: usize = 28;
const SUCCESS_PREFIX: [u8; 12] = [0, 0, 0, 24, 2, 1, 0, 0, 0, 0, 0, 0];

/// Bytes that an entry body adds to its payload.
pub(super) const BODY_OVERHEAD: usize = HEADER_BYTES;

/// An observer that receives the send time and the completion time of each add.
pub(super) trait AddObserver {
    fn acknowledged(&mut self, sent: Instant, now: Instant);
}

struct Ledger {
    id: LedgerId,
    next: u64,
    acknowledged: u64,
    sent: VecDeque<Instant>,
}

pub(super) struct Writer {
    stream: TcpStream,
    ledgers: Vec<Ledger>,
    /// The repeating sequence of indexes into `ledgers` that receive entries. `turn` is the current position
    /// in it.
    order: Vec<usize>,
    turn: usize,
    in_flight: usize,
    window: usize,
    frames: Vec<u8>,
    frame_bytes: usize,
    /// End of the frames that are ready to send. `frames[written..ready]` is still unsent.
    ready: usize,
    written: usize,
    responses: BytesMut,
    spins: bool,
}

impl Writer {
    /// Connects a writer that cycles through the ledgers in `order`, adding `payload_bytes` each time, with
    /// at most `window` adds in flight. The ledgers must be new, and may appear in `order` more than once.
    pub(super) async fn connect(
        address: SocketAddr,
        order: impl IntoIterator<Item = u64>,
        payload_bytes: usize,
        window: usize,
    ) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut ledgers: Vec<Ledger> = Vec::new();
        let mut place = |id| {
            ledgers.iter().position(|ledger| ledger.id.0 == id).unwrap_or_else(|| {
                ledgers.push(Ledger { id: LedgerId(id), next: 0, acknowledged: 0, sent: VecDeque::new() });
                ledgers.len() - 1
            })
        };
        let order = order.into_iter().map(&mut place).collect::<Vec<_>>();
        let frame = frame(payload_bytes);
        let count = (FRAMES_BYTES / frame.len()).clamp(1, window);
        Ok(Self {
            stream,
            ledgers,
            order,
            turn: 0,
            in_flight: 0,
            window,
            frame_bytes: frame.len(),
            frames: frame.repeat(count),
            ready: 0,
            written: 0,
            responses: BytesMut::with_capacity(64 << 10),
            spins: false,
        })
    }

    /// Makes the writer busy-poll for responses instead of sleeping.
    pub(super) fn spin(&mut self) {
        self.spins = true;
    }

    /// Returns the number of acknowledged entries of `ledger`.
    pub(super) fn acknowledged(&self, ledger: u64) -> u64 {
        self.ledgers.iter().find(|known| known.id.0 == ledger).map_or(0, |known| known.acknowledged)
    }

    /// Returns the number of adds that the bookie has acknowledged, over all of this writer's ledgers.
    pub(super) fn acknowledged_total(&self) -> u64 {
        self.ledgers.iter().map(|ledger| ledger.acknowledged).sum()
    }

    /// Adds entries while `more` returns true, and then waits for the remaining responses. `more` is called
    /// before each group of frames.
    pub(super) async fn run(
        &mut self,
        mut more: impl FnMut() -> bool,
        observer: &mut impl AddObserver,
    ) -> Result<()> {
        loop {
            let going_on = more();
            if self.written == self.ready && going_on {
                self.fill();
            }
            if self.in_flight == 0 && !going_on {
                return Ok(());
            }
            let progress = self.write()? | self.read(observer)?;
            if !progress && self.spins {
                // With no other task to run, yielding polls the kernel for readiness and returns at once.
                tokio::task::yield_now().await;
            } else if !progress {
                let to_write = self.written < self.ready;
                let interest =
                    if to_write { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
                self.stream.ready(interest).await?;
            }
        }
    }

    /// Sends adds without ever reading a response, until `more` returns false.
    pub(super) async fn run_without_reading(&mut self, mut more: impl FnMut() -> bool) -> Result<()> {
        while more() {
            if self.written == self.ready {
                self.fill();
            }
            if !self.write()? {
                let writable = self.stream.writable();
                // The timeout is needed because the socket never becomes writable again once the bookie stops
                // reading.
                let _ = tokio::time::timeout(std::time::Duration::from_millis(50), writable).await;
            }
        }
        Ok(())
    }

    /// Prepares as many frames as the window and the buffer allow.
    #[expect(clippy::disallowed_methods, reason = "a bench measures the real time")]
    fn fill(&mut self) {
        let count = (self.frames.len() / self.frame_bytes).min(self.window - self.in_flight);
        let now = Instant::now();
        for frame in self.frames.chunks_exact_mut(self.frame_bytes).take(count) {
            let ledger = &mut self.ledgers[self.order[self.turn]];
            self.turn = if self.turn + 1 == self.order.len() { 0 } else { self.turn + 1 };
            let last_add_confirmed = ledger.acknowledged.wrapping_sub(1);
            let payload_bytes = (self.frame_bytes - BODY_AT - HEADER_BYTES) as u64;
            let length = (ledger.next + 1) * payload_bytes;
            let fields = [ledger.id.0, ledger.next, last_add_confirmed, length];
            for (at, field) in frame[BODY_AT..].chunks_exact_mut(8).zip(fields) {
                at.copy_from_slice(&field.to_be_bytes());
            }
            // A bookie would store the equal payloads of different ledgers only once.
            if let Some(end) = frame[BODY_AT + HEADER_BYTES..].last_chunk_mut::<8>() {
                *end = ledger.id.0.to_be_bytes();
            }
            ledger.next += 1;
            ledger.sent.push_back(now);
        }
        self.in_flight += count;
        self.written = 0;
        self.ready = count * self.frame_bytes;
    }

    fn write(&mut self) -> Result<bool> {
        if self.written == self.ready {
            return Ok(false);
        }
        match self.stream.try_write(&self.frames[self.written..self.ready]) {
            Ok(bytes) => {
                self.written += bytes;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error).context("send adds"),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a bench measures the real time")]
    fn read(&mut self, observer: &mut impl AddObserver) -> Result<bool> {
        self.responses.reserve(16 << 10);
        match self.stream.try_read_buf(&mut self.responses) {
            Ok(0) => bail!("the bookie closed the connection"),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error).context("read responses"),
        }
        let now = Instant::now();
        while self.responses.len() >= RESPONSE_BYTES {
            let mut response = self.responses.split_to(RESPONSE_BYTES);
            ensure!(
                response[..SUCCESS_PREFIX.len()] == SUCCESS_PREFIX,
                "an add was refused: {response:02x?}"
            );
            response.advance(SUCCESS_PREFIX.len());
            let ledger = response.get_u64();
            let entry = response.get_u64();
            let ledger = self
                .ledgers
                .iter_mut()
                .find(|known| known.id.0 == ledger)
                .context("received a response for an unknown ledger")?;
            ensure!(
                entry == ledger.acknowledged,
                "the responses for a ledger must arrive in the order of its adds"
            );
            ledger.acknowledged += 1;
            self.in_flight -= 1;
            let sent = ledger.sent.pop_front().context("received a response without a pending add")?;
            observer.acknowledged(sent, now);
        }
        Ok(true)
    }
}

/// Returns an encoded add request with a payload of `payload_bytes`. The ids are filled in later.
fn frame(payload_bytes: usize) -> Vec<u8> {
    let payload = incompressible(payload_bytes);
    let header =
        BodyHeader { ledger_id: LedgerId(0), entry_id: EntryId(0), last_add_confirmed: None, length: 0 };
    let head = Digest::new(DigestType::Dummy, b"").seal(&header, &payload);
    let mut frame = BytesMut::new();
    encode_add_header(&KEY, Flags::NONE, head.as_ref(), payload.len(), &mut frame);
    frame.extend_from_slice(&payload);
    frame.to_vec()
}

/// Returns pseudo-random bytes that no disk or file system can compress.
fn incompressible(count: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..count).map(|_| next()).collect()
}
