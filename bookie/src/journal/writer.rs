//! The journal's writer: takes what is queued, writes it durably, completes its tokens; again.
//!
//! There is no timer: while a batch is written, the next one forms in the queue. The first failed write or sync ends the
//! journal. Nothing is retried, because after a failed sync the kernel may have dropped the pages that it could not write.
//! A full disk is noticed before a batch is written, and the writer waits for space: clients get their answers late.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, is_full};

use super::active::ActiveSegment;
use super::device::Device;
use super::files::Files;
use super::preallocation::{Preallocation, PreallocationRequest};
use super::queue::{Queue, Submission};
use super::record::RecordPosition;
use super::segment::SegmentHeader;
use crate::identity::InstanceId;
use crate::metrics::Metrics;

/// A batch buffer that grew beyond this (one huge submission) is given back to the allocator.
const BUFFER_KEEP_BYTES: usize = 8 << 20;

/// Between two looks whether a full disk has space again.
const SPACE_PAUSE: Duration = Duration::from_millis(100);

/// Gets the tokens of a durable batch, and leaves the vector empty.
type CompleteRef<'a, T> = &'a mut dyn FnMut(&mut Vec<T>);

pub(super) struct Writer<T> {
    queue: Arc<Queue<T>>,
    files: Arc<Files>,
    preallocation: Arc<Preallocation>,
    /// The next segment's file was asked for.
    preallocating: bool,
    device: Device,
    instance: InstanceId,
    /// A full disk is waited for; otherwise it is a failure.
    waits_for_space: bool,
    /// `None` until the first segment has begun.
    active: Option<ActiveSegment>,
    /// The segment to begin next.
    next_segment: u64,
    /// Everything before it is durable.
    next_sequence: u64,
    /// Memory for the next batch.
    buffer: AlignedBuffer,
    metrics: Arc<Metrics>,
}

impl<T> Writer<T> {
    /// Goes on behind what is durable in `queue`, with a new segment.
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
            queue,
            files,
            preallocation,
            preallocating: false,
            device,
            instance,
            waits_for_space: false,
            active: None,
            next_segment,
            buffer: AlignedBuffer::default(),
            metrics,
        }
    }

    /// From now on the writer waits for space on a full disk, which blocks its thread.
    pub(super) fn wait_for_space(&mut self) {
        self.waits_for_space = true;
    }

    /// Writes until the queue is stopped and drained, or a write fails.
    pub(super) fn run(&mut self, complete: CompleteRef<'_, T>) -> io::Result<()> {
        let mut batch = Vec::new();
        while self.queue.take(&mut batch) {
            self.write(&mut batch, complete)?;
        }
        // A failed preallocation is a failure also when no batch comes that would notice it.
        self.preallocation.take().map(drop)
    }

    /// Makes durable what is queued now, at most a batch; false when nothing is.
    pub(super) fn step(&mut self, complete: CompleteRef<'_, T>) -> io::Result<bool> {
        let mut batch = Vec::new();
        let queued = self.queue.try_take(&mut batch);
        if queued {
            self.write(&mut batch, complete)?;
        }
        Ok(queued)
    }

    fn write(&mut self, batch: &mut Vec<Submission<T>>, complete: CompleteRef<'_, T>) -> io::Result<()> {
        let size: usize = batch.iter().flat_map(|s| &s.records).map(|r| r.encoded_len()).sum();
        let first = self.next_sequence;
        assert_eq!(self.queue.durable() + 1, first, "everything before a batch is durable");
        if size > 0 {
            self.write_records(batch, size)?;
            self.preallocate(size as u64)?;
        }
        let mut tokens = batch.drain(..).filter_map(|s| s.token).collect();
        if self.queue.set_durable(self.next_sequence - 1) {
            complete(&mut tokens);
        }
        Ok(())
    }

    /// Writes the records of a batch, `size` bytes, durably.
    fn write_records(&mut self, batch: &[Submission<T>], size: usize) -> io::Result<()> {
        let length = if self.device.is_direct() { size.next_multiple_of(ALIGNMENT) } else { size };
        let records: u64 = batch.iter().map(|s| s.records.len() as u64).sum();
        if self.active.as_ref().is_none_or(|active| active.is_full(size as u64)) {
            self.with_space(Self::begin_segment)?;
        }
        let since = self.metrics.now();
        let (file, offset) = self.with_space(|this| this.make_room(length as u64)).inspect_err(|_| {
            // Making room includes a sync, and its failure ends the journal like any other.
            self.metrics.journal.synced(records, 0, self.metrics.now() - since, false);
        })?;
        let mut bytes = std::mem::take(&mut self.buffer);
        bytes.clear();
        bytes.reserve(length);
        self.encode(batch, &mut bytes);
        if self.device.is_direct() {
            bytes.pad();
            self.queue.add_padding_bytes((length - size) as u64);
        }
        assert_eq!(bytes.len(), length, "a batch has the room that was made for it");
        let since = self.metrics.now();
        let written = self.device.write(&*file, &bytes, offset);
        let ended = self.metrics.now();
        self.metrics.journal.synced(records, length as u64, ended - since, written.is_ok());
        self.queue.sync_time.record(since, ended);
        self.preallocation.journal_wrote(length as u64);
        if bytes.capacity() <= BUFFER_KEEP_BYTES {
            self.buffer = bytes;
        }
        written
    }

    fn encode(&mut self, batch: &[Submission<T>], bytes: &mut AlignedBuffer) {
        let segment = self.active().segment;
        for (batch_offset, record) in (0..).zip(batch.iter().flat_map(|s| &s.records)) {
            let place = RecordPosition { segment, sequence: self.next_sequence, batch_offset };
            record.encode(place, |part| bytes.extend_from_slice(part));
            self.next_sequence += 1;
        }
    }

    /// Does what needs space, as soon as there is some.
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
                tracing::error!(%error, "the journal waits for space: free some on its disk, and the bookie goes on by itself");
                self.queue.set_short_of_space(true);
            }
            if !self.queue.linger(SPACE_PAUSE) {
                return Err(error);
            }
        }
    }

    /// The place of a batch of `bytes`. A segment that cannot grow on a full disk ends here if there is a file for the next
    /// one.
    fn make_room(&mut self, bytes: u64) -> io::Result<(Arc<dyn File>, u64)> {
        match self.active().advance(bytes) {
            Err(error) if self.waits_for_space && is_full(&error) && !self.active().is_empty() => {
                self.begin_segment()?;
                self.active().advance(bytes)
            }
            advanced => advanced,
        }
    }

    /// Has the next segment's file made once this one is half full: a young journal is small on disk. A failure there ends
    /// the journal.
    fn preallocate(&mut self, batch_bytes: u64) -> io::Result<()> {
        if !self.preallocating && self.active().is_half_full() {
            let (instance, segment) = (self.instance, self.next_segment);
            self.preallocation.want(PreallocationRequest {
                instance,
                segment,
                filled: !ActiveSegment::is_large(batch_bytes),
            });
            self.preallocating = true;
        }
        if self.preallocation.has_failed() { self.preallocation.take().map(drop) } else { Ok(()) }
    }

    fn active(&mut self) -> &mut ActiveSegment {
        self.active.as_mut().expect("a segment is begun before a record is written")
    }

    /// Begins the next segment.
    pub(super) fn begin_segment(&mut self) -> io::Result<()> {
        let (segment, first_sequence) = (self.next_segment, self.next_sequence);
        assert_eq!(self.queue.durable() + 1, first_sequence, "a header says that all before it is durable");
        let since = self.metrics.now();
        let header = SegmentHeader { instance: self.instance, segment, first_sequence };
        let begun = self.preallocation.take().and_then(|file| self.files.begin(&header, file));
        self.metrics.journal.began_segment(self.metrics.now() - since, &begun);
        let (file, first_record) = begun?;
        self.active = Some(ActiveSegment::new(segment, file, first_record, self.files.segment_bytes)?);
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
