//! The journal writer, which repeatedly takes a batch from the queue, writes it durably and completes its
//! tokens.
//!
//! Batching needs no timer, because the next batch accumulates in the queue while the current batch is
//! written. The first failed write or sync stops the journal permanently. Nothing is retried, because after a
//! failed sync the kernel may have discarded the pages that it could not write. A full disk is detected
//! before the batch is written. The writer then waits for space, which delays the responses to clients.

mod asynchronous;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, is_full};

use self::asynchronous::AsyncWrites;
use super::active::ActiveSegment;
use super::device::Device;
use super::files::Files;
use super::placements::{ClosedSegment, Placement};
use super::preallocation::{Preallocation, PreallocationRequest};
use super::queue::{Queue, Submission};
use super::record::RecordPosition;
use super::segment::SegmentHeader;
use super::tails::WrittenTails;
use crate::identity::InstanceId;
use crate::metrics::Metrics;

/// Maximum capacity of the batch buffer that is kept for reuse. A buffer that a very large submission has
/// grown beyond this is freed.
const BUFFER_KEEP_BYTES: usize = 8 << 20;

/// Interval between retries while the journal disk is full.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A callback that receives the tokens of a durable batch and drains the vector.
type CompleteRef<'a, T> = &'a mut dyn FnMut(&mut Vec<T>);

/// A batch that has been encoded, and whose blocks are reserved.
struct Write {
    file: Arc<dyn File>,
    offset: u64,
    /// The size of the records without padding.
    size: usize,
    records: u64,
    since: Duration,
}

pub(super) struct Writer<T> {
    queue: Arc<Queue<T>>,
    files: Arc<Files>,
    preallocation: Arc<Preallocation>,
    /// Whether the next segment's file has been requested.
    preallocating: bool,
    device: Device,
    instance: InstanceId,
    /// Whether the writer waits for space when the disk is full. If not, a full disk is a fatal error.
    waits_for_space: bool,
    /// The segment being written, or `None` before the first segment is started.
    active: Option<ActiveSegment>,
    /// The shared tails that the active segment has.
    tails: WrittenTails,
    /// The id of the next segment to start.
    next_segment: u64,
    /// The sequence number of the next record to write. Between batches, all earlier records are durable.
    next_sequence: u64,
    /// The sequence number after the last record whose write and sync have succeeded.
    synced_end: u64,
    /// The submissions that have been taken from the queue and are not acknowledged yet.
    batch: Vec<Submission<T>>,
    async_writes: Option<AsyncWrites>,
    /// The reusable buffer in which each batch is encoded.
    buffer: AlignedBuffer,
    /// The entries of the batch that is being written, if the engine has asked for them.
    placed: Vec<Placement>,
    metrics: Arc<Metrics>,
}

impl<T> Writer<T> {
    /// Creates a writer that continues after the last durable record of `queue`, in a new segment.
    pub(super) fn new(
        queue: Arc<Queue<T>>,
        files: Arc<Files>,
        preallocation: Arc<Preallocation>,
        device: Device,
        instance: InstanceId,
        next_segment: u64,
        metrics: Arc<Metrics>,
    ) -> Self {
        Writer {
            next_sequence: queue.durable() + 1,
            synced_end: queue.durable() + 1,
            queue,
            files,
            preallocation,
            preallocating: false,
            device,
            instance,
            waits_for_space: false,
            active: None,
            tails: WrittenTails::default(),
            next_segment,
            batch: Vec::new(),
            async_writes: None,
            buffer: AlignedBuffer::default(),
            placed: Vec::new(),
            metrics,
        }
    }

    /// Makes the writer block its thread until space is available when the disk is full, instead of failing.
    pub(super) fn wait_for_space(&mut self) {
        self.waits_for_space = true;
    }

    /// Reports a failed preallocation after the last batch, when no further batch would detect it.
    pub(super) fn end(&mut self) -> io::Result<()> {
        self.preallocation.take().map(drop)
    }

    /// Finishes the asynchronous write, or else writes and syncs one batch of queued records. Returns false if there is
    /// nothing to do. Blocks on disk I/O.
    pub(super) fn step(&mut self, complete: CompleteRef<'_, T>) -> io::Result<bool> {
        if self.finish_async_write(complete)? {
            return Ok(true);
        }
        if !self.queue.try_take(&mut self.batch) {
            return Ok(false);
        }
        if self.batch.iter().any(|submission| !submission.records.is_empty()) {
            let (write, bytes) = self.prepare()?;
            let written = self.device.write(&*write.file, &bytes, write.offset);
            self.on_written(&write, bytes, written)?;
        }
        self.acknowledge(complete);
        if self.queue.is_at_segment_end() {
            if self.active.as_ref().is_some_and(|active| !active.is_empty()) {
                self.with_space(Self::begin_segment)?;
            }
            self.queue.set_segment_ended();
        }
        Ok(true)
    }

    /// Completes the tokens of the batch, whose records must be durable.
    fn acknowledge(&mut self, complete: CompleteRef<'_, T>) {
        let records: u64 = self.batch.iter().map(|s| s.records.len() as u64).sum();
        assert_eq!(
            self.synced_end,
            self.queue.durable() + 1 + records,
            "every record of a batch must be synced before the batch is acknowledged"
        );
        let mut tokens = self.batch.drain(..).filter_map(|s| s.token).collect();
        if self.queue.set_durable(self.next_sequence - 1) {
            complete(&mut tokens);
        }
    }

    /// Reserves blocks for the batch and encodes it. Blocks on disk I/O unless the segment has prepared blocks for it.
    fn prepare(&mut self) -> io::Result<(Write, AlignedBuffer)> {
        assert_eq!(
            self.queue.durable() + 1,
            self.next_sequence,
            "all earlier records must be durable before a batch is written"
        );
        let records: u64 = self.batch.iter().map(|s| s.records.len() as u64).sum();
        if self.active.as_ref().is_none_or(|active| active.is_full(self.batch_bytes() as u64)) {
            self.with_space(Self::begin_segment)?;
        }
        let since = self.metrics.now();
        let (file, offset) = self.with_space(Self::reserve_batch).inspect_err(|_| {
            // Preparing the blocks includes a sync, so its failure is counted as a failed journal sync.
            self.metrics.journal.synced(records, 0, self.metrics.now() - since, false);
        })?;
        let size = self.batch_bytes();
        let length = self.padded(size);
        let mut bytes = std::mem::take(&mut self.buffer);
        bytes.clear();
        bytes.reserve(length);
        self.encode(offset, &mut bytes);
        if self.device.is_direct() {
            bytes.pad();
            self.queue.add_padding_bytes((length - size) as u64);
        }
        assert_eq!(
            bytes.len(),
            length,
            "an encoded batch must have exactly the length that was reserved for it"
        );
        assert!(
            !self.device.is_direct() || offset.is_multiple_of(ALIGNMENT as u64),
            "a direct write must start on a block boundary, so that it never rewrites synced records"
        );
        Ok((Write { file, offset, size, records, since: self.metrics.now() }, bytes))
    }

    /// Returns the size of the batch in the active segment. It is larger in a new segment, which has no shared tails yet.
    fn batch_bytes(&self) -> usize {
        self.tails.encoded_len(self.batch.iter().flat_map(|s| &s.records))
    }

    fn padded(&self, bytes: usize) -> usize {
        if self.device.is_direct() { bytes.next_multiple_of(ALIGNMENT) } else { bytes }
    }

    /// Records the end of a write, and returns its error.
    fn on_written(&mut self, write: &Write, bytes: AlignedBuffer, written: io::Result<()>) -> io::Result<()> {
        if written.is_ok() {
            self.synced_end = self.next_sequence;
            self.queue.placements.add_batch(write.size as u64, &mut self.placed);
        }
        let ended = self.metrics.now();
        self.metrics.journal.synced(write.records, bytes.len() as u64, ended - write.since, written.is_ok());
        self.queue.sync_time.record(write.since, ended);
        self.preallocation.journal_wrote(bytes.len() as u64);
        if bytes.capacity() <= BUFFER_KEEP_BYTES {
            self.buffer = bytes;
        }
        written?;
        self.preallocate(write.size as u64)
    }

    /// Encodes the batch, which will be written at file offset `batch_at`.
    fn encode(&mut self, batch_at: u64, bytes: &mut AlignedBuffer) {
        let reports_entries = self.queue.placements.is_enabled();
        let segment = self.active().segment;
        for (batch_offset, record) in (0..).zip(self.batch.iter().flat_map(|s| &s.records)) {
            let place = RecordPosition { segment, sequence: self.next_sequence, batch_offset };
            if let Some((ledger, entry)) = record.entry_ids().filter(|_| reports_entries) {
                let offset = batch_at + bytes.len() as u64;
                let bytes = record.encoded_len() as u64;
                self.placed.push(Placement {
                    ledger,
                    entry,
                    sequence: place.sequence,
                    segment,
                    offset,
                    bytes,
                });
            }
            let reference = self.tails.reference_for(record, place.sequence);
            reference.as_ref().unwrap_or(record).encode(place, |part| bytes.extend_from_slice(part));
            self.next_sequence += 1;
        }
    }

    /// Runs `act`. If the writer is set to wait for space, retries `act` for as long as it fails because the
    /// disk is full.
    fn with_space<R>(&mut self, mut act: impl FnMut(&mut Self) -> io::Result<R>) -> io::Result<R> {
        let mut waited = false;
        loop {
            let error = match act(self) {
                Err(error) if self.waits_for_space && is_full(&error) => error,
                done => {
                    if waited {
                        self.queue.set_short_of_space(false);
                    }
                    return done;
                }
            };
            if !std::mem::replace(&mut waited, true) {
                tracing::error!(
                    %error,
                    "journal disk is full; writes wait until space is freed and then resume automatically"
                );
                self.queue.set_short_of_space(true);
            }
            if !self.queue.linger(SPACE_RETRY_INTERVAL) {
                return Err(error);
            }
        }
    }

    /// Reserves space for the batch, and returns the file and offset. If the active segment cannot
    /// grow because the disk is full, switches to the next segment, which may have reserved space.
    fn reserve_batch(&mut self) -> io::Result<(Arc<dyn File>, u64)> {
        let is_bulk = self.queue.placements.is_bulk();
        let bytes = self.padded(self.batch_bytes()) as u64;
        match self.active().advance(bytes, is_bulk) {
            Err(error) if self.waits_for_space && is_full(&error) && !self.active().is_empty() => {
                self.begin_segment()?;
                let bytes = self.padded(self.batch_bytes()) as u64;
                self.active().advance(bytes, is_bulk)
            }
            advanced => advanced,
        }
    }

    /// Requests the next segment's file once the active segment is half full, which keeps a new journal small
    /// on disk. Under bulk load a flush may end the segment sooner, so the file is requested at once. A
    /// preallocation failure is fatal for the journal.
    fn preallocate(&mut self, batch_bytes: u64) -> io::Result<()> {
        let is_bulk = self.queue.placements.is_bulk();
        if !self.preallocating && (is_bulk || self.active().is_half_full()) {
            let instance = self.instance;
            let segment = self.next_segment;
            self.preallocation.request(PreallocationRequest {
                instance,
                segment,
                filled: !is_bulk && !ActiveSegment::is_large(batch_bytes),
                keeps_last_spare: is_bulk,
            });
            self.preallocating = true;
        }
        if self.preallocation.has_failed() { self.preallocation.take().map(drop) } else { Ok(()) }
    }

    fn active(&mut self) -> &mut ActiveSegment {
        self.active.as_mut().expect("a segment is started before any record is written")
    }

    /// Starts the next segment and makes it the active segment.
    pub(super) fn begin_segment(&mut self) -> io::Result<()> {
        let segment = self.next_segment;
        let first_sequence = self.next_sequence;
        assert_eq!(
            self.queue.durable() + 1,
            first_sequence,
            "all earlier records must be durable before a segment header is written"
        );
        let since = self.metrics.now();
        let header = SegmentHeader { instance: self.instance, segment, first_sequence };
        let begun = self.preallocation.take().and_then(|file| self.files.begin(&header, file));
        self.metrics.journal.began_segment(self.metrics.now() - since, &begun);
        let (file, first_record) = begun?;
        let active = ActiveSegment::new(segment, file, first_record, self.files.segment_bytes)?;
        if let Some(closed) = self.active.replace(active) {
            let closed = ClosedSegment {
                segment: closed.segment,
                bytes: closed.position(),
                end_sequence: first_sequence,
            };
            self.queue.placements.add_closed(closed);
        }
        self.tails = WrittenTails::default();
        self.next_segment = segment + 1;
        self.preallocating = false;
        Ok(())
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        self.preallocation.end();
    }
}
