//! Reads the entries of an offloaded ledger through the cache, and reads ahead for sequential readers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::budget::ByteBudget;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use parking_lot::Mutex;

use super::format::{BLOCK_BYTES, Block, ENTRY_HEADER_BYTES, HEADER_BYTES, Index, Malformed, Run};
use super::object::{ObjectRef, Shape};
use super::store::{ObjectError, Store};
use super::tier::Tier;

/// Maximum size of an index. It fits a ledger of 800 GiB.
const INDEX_BYTES_MAX: u64 = 16 << 20;

/// Number of blocks that are read ahead once a reader has finished a block. The window doubles with each further
/// block, up to `WINDOW_MAX`.
const WINDOW_MIN: usize = 2;
const WINDOW_MAX: usize = 24;

/// Size of one read in Apache Pulsar's blocks, which have 64 MiB and can only be scanned from their start.
const SCAN_BYTES: u64 = 8 << 20;

/// The memory of a cached value beyond its content.
const OVERHEAD_BYTES: usize = 1 << 10;

/// A ledger's data object with its index.
pub(super) struct OpenObject {
    store: Arc<Store>,
    name: Arc<str>,
    ledger: LedgerId,
    pub(super) index: Index,
    /// The offsets of the entries at which scans of Apache Pulsar's blocks have stopped.
    scanned: Mutex<BTreeMap<u64, u64>>,
}

/// A part of the data object that is fetched in one request, and the entries that may be in it.
type Span = Block;

/// The result of [`Tier::read`].
pub(crate) struct Entries {
    pub(crate) entries: Vec<(EntryId, Bytes)>,
    /// The read-ahead that did not fit into this ledger, for [`Tier::read_ahead`] of the following ones.
    pub(crate) ahead: ReadAhead,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct ReadAhead {
    pub(crate) blocks: usize,
    window: usize,
}

impl OpenObject {
    /// Fetches the index, without the cache, and checks that it describes a ledger of this shape.
    pub(super) async fn open(
        store: Arc<Store>,
        object: ObjectRef,
        shape: Shape,
    ) -> Result<Self, ObjectError> {
        let name = object.index();
        let bytes = store.get(&name, 0..INDEX_BYTES_MAX).await?;
        let index = Index::decode(object.ledger, &bytes).map_err(|reason| damaged(&name, reason))?;
        if index.entries() != shape.entries {
            return Err(damaged(&name, "it has another number of entries than the ledger"));
        }
        Ok(OpenObject {
            store,
            name: object.data().into(),
            ledger: object.ledger,
            index,
            scanned: Mutex::default(),
        })
    }

    /// Returns the last span that is known to begin at or before `entry`.
    pub(super) fn span_before(&self, entry: u64) -> Span {
        let block = &self.index.blocks[self.index.block_of(entry)];
        if self.index.has_checksums {
            return block.clone();
        }
        let scanned = self.scanned.lock();
        let known =
            scanned.range(block.entries.start + 1..entry + 1).next_back().map(|(entry, at)| (*entry, *at));
        let (first, offset) = known.unwrap_or((block.entries.start, block.bytes.start + HEADER_BYTES as u64));
        Span { entries: first..block.entries.end, bytes: offset..block.bytes.end.min(offset + SCAN_BYTES) }
    }

    /// Fetches at least one entry from the start of a span, without the cache.
    pub(super) async fn fetch(&self, span: Span) -> Result<Run, ObjectError> {
        let damaged = |reason| damaged(&self.name, reason);
        let mut bytes = self.get(span.bytes.clone()).await?;
        if self.index.has_checksums {
            return Run::of_block(self.ledger, bytes, span.entries).map_err(damaged);
        }
        let first_length = bytes.first_chunk().map_or(0, |length| u64::from(u32::from_be_bytes(*length)));
        let first_end = span.bytes.start + ENTRY_HEADER_BYTES as u64 + first_length;
        if first_end > self.index.blocks[self.index.block_of(span.entries.start)].bytes.end {
            return Err(damaged("an entry is longer than its block"));
        }
        if first_end > span.bytes.end {
            bytes = self.get(span.bytes.start..first_end).await?;
        }
        let run = Run::parse(bytes, span.entries.clone()).map_err(damaged)?;
        if run.end() < span.entries.end {
            self.scanned.lock().insert(run.end(), span.bytes.start + run.bytes_before(run.end()) as u64);
        }
        Ok(run)
    }

    pub(super) async fn get(&self, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let length = range.end - range.start;
        let bytes = if length == 0 { Bytes::new() } else { self.store.get(&self.name, range).await? };
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(damaged(&self.name, "it is truncated")) }
    }

    async fn fetch_within(self: Arc<Self>, budget: ByteBudget, span: Span) -> Result<Run, ObjectError> {
        let _memory = budget.acquire(memory_of(&span)).await;
        self.fetch(span).await
    }
}

pub(super) fn damaged(name: &str, reason: Malformed) -> ObjectError {
    ObjectError::Damaged { name: name.to_owned(), reason: reason.to_owned() }
}

/// Returns the memory of a fetched span, which includes the offset of each entry.
fn memory_of(span: &Span) -> usize {
    let bytes = span.bytes.end - span.bytes.start;
    let entries = (span.entries.end - span.entries.start).min(bytes / ENTRY_HEADER_BYTES as u64);
    (bytes + 4 * entries) as usize + OVERHEAD_BYTES
}

fn estimated_blocks(shape: Shape) -> usize {
    shape.bytes as usize / BLOCK_BYTES + 1
}

impl Tier {
    /// Reads consecutive entries from `first` up to at most `last`, within one block. Stops at about `max_bytes`, but
    /// returns at least one entry. Cancel-safe.
    #[magnetar_common::boxed]
    pub(crate) async fn read(
        &self,
        object: &ObjectRef,
        shape: Shape,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Entries, ObjectError> {
        let open = self.open(object, shape).await?;
        let mut ahead = ReadAhead::default();
        let (run, _) = self.run_with(&open, first.0, &mut ahead).await?;
        let start = run.bytes_before(first.0);
        let fits = |entry: &u64| *entry == first.0 || run.bytes_before(entry + 1) - start <= max_bytes;
        let end =
            (first.0..run.end().min(last.0 + 1)).take_while(fits).last().map_or(first.0, |last| last + 1);
        if end == run.end() && ahead.window == 0 {
            ahead = self.fetch_ahead(&open, open.index.block_of(first.0) + 1, ReadAhead::of(WINDOW_MIN));
        }
        // A small result is copied. Otherwise it would keep a whole block in memory that no budget accounts for.
        let is_small = 4 * (run.bytes_before(end) - start) < run.bytes_before(run.end());
        let entry = |id| if is_small { Bytes::copy_from_slice(&run.entry(id)) } else { run.entry(id) };
        Ok(Entries { entries: (first.0..end).map(|id| (EntryId(id), entry(id))).collect(), ahead })
    }

    /// Returns the payload bytes of the ledger up to and including `entry`. In Apache Pulsar's objects, the result also
    /// counts the padding of earlier blocks.
    pub(crate) async fn length_at(
        &self,
        object: &ObjectRef,
        shape: Shape,
        entry: EntryId,
    ) -> Result<u64, ObjectError> {
        let open = self.open(object, shape).await?;
        let (run, offset) = self.run_with(&open, entry.0, &mut ReadAhead::default()).await?;
        let blocks = open.index.block_of(entry.0) + 1;
        let headers = (blocks * HEADER_BYTES) as u64 + (entry.0 + 1) * ENTRY_HEADER_BYTES as u64;
        Ok((offset + run.bytes_before(entry.0 + 1) as u64).saturating_sub(headers).min(shape.bytes))
    }

    /// Starts to fetch the beginning of a ledger that a reader will reach soon. Returns the read-ahead that is left for
    /// the next ledger.
    pub(crate) fn read_ahead(
        self: &Arc<Self>,
        object: ObjectRef,
        shape: Shape,
        ahead: ReadAhead,
    ) -> ReadAhead {
        let tier = Arc::clone(self);
        tokio::spawn(async move {
            // The reader reports an error when it gets there.
            if let Ok(open) = tier.open(&object, shape).await {
                tier.fetch_ahead(&open, 0, ahead);
            }
        });
        ReadAhead { blocks: ahead.blocks.saturating_sub(estimated_blocks(shape)), ..ahead }
    }

    async fn open(&self, object: &ObjectRef, shape: Shape) -> Result<Arc<OpenObject>, ObjectError> {
        let store = self.store_of(object)?;
        let bytes = OVERHEAD_BYTES + estimated_blocks(shape) * size_of::<Block>();
        let fetch = || OpenObject::open(Arc::clone(store), object.clone(), shape);
        self.indexes.get((object.data().into(), 0), bytes, fetch).0.await
    }

    /// Returns the run that holds `entry`, and the offset of the run's first entry in the data object.
    async fn run_with(
        &self,
        open: &Arc<OpenObject>,
        entry: u64,
        ahead: &mut ReadAhead,
    ) -> Result<(Arc<Run>, u64), ObjectError> {
        if entry >= open.index.entries() {
            return Err(damaged(&open.name, "it ends before the requested entry"));
        }
        loop {
            let span = open.span_before(entry);
            let fetch = || Arc::clone(open).fetch_within(self.fetches.clone(), span.clone());
            let (run, window) = self.runs.get((open.name.clone(), span.bytes.start), memory_of(&span), fetch);
            if let Some(window) = window {
                *ahead = self.fetch_ahead(open, open.index.block_of(entry) + 1, ReadAhead::of(2 * window));
            }
            let run = run.await?;
            let offset = span.bytes.start + if open.index.has_checksums { HEADER_BYTES as u64 } else { 0 };
            if entry < run.end() {
                return Ok((run, offset));
            }
            // The cached run may be older than this copy of the index.
            open.scanned.lock().insert(run.end(), offset + run.bytes_before(run.end()) as u64);
        }
    }

    /// Starts to fetch the blocks from number `from` on. Returns the read-ahead that is left at the ledger's end.
    fn fetch_ahead(&self, open: &Arc<OpenObject>, from: usize, ahead: ReadAhead) -> ReadAhead {
        let blocks = &open.index.blocks[from..];
        let start = |span: &Span| {
            let fetch = || Arc::clone(open).fetch_within(self.fetches.clone(), span.clone());
            self.runs.read_ahead((open.name.clone(), span.bytes.start), memory_of(span), ahead.window, fetch)
        };
        let has_room = open.index.has_checksums && blocks.iter().take(ahead.blocks).all(start);
        ReadAhead { blocks: if has_room { ahead.blocks.saturating_sub(blocks.len()) } else { 0 }, ..ahead }
    }
}

impl ReadAhead {
    fn of(window: usize) -> Self {
        ReadAhead { blocks: window.min(WINDOW_MAX), window: window.min(WINDOW_MAX) }
    }
}
