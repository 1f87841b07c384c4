//! Reads the partitions of one Fetch request, and keeps their batches within the limits of the response.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::{Entry, Form, marker};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::{BackgroundReads, Bounds, IndexReader, Isolation, Read};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::fetch::Partition;
use magnetar_proto_kafka::{Code, batch};

use super::LOW_MEMORY_BYTES;
use super::partitions::{OpenReader, PartitionId, Taken};
use crate::context::{Context, OpenPartition, Operation};
use crate::error::{KafkaError, RETRIABLE};
use crate::offsets_view::{ViewReader, placeholder};

/// Maximum number of a connection's partitions that are read from an object store at a time. It bounds their memory.
const BACKGROUND_READS_MAX: usize = 4;

/// The progress of one partition within a Fetch request.
pub(super) struct PartitionFetch {
    pub(super) id: PartitionId,
    pub(super) response: Partition,
    /// The partition's reader. `None` after an error on this partition.
    pub(super) open: Option<Box<OpenReader>>,
    /// The offset that the request has asked for.
    pub(super) requested: i64,
    /// The bounds that the response reports.
    pub(super) bounds: Option<Bounds>,
    isolation: Isolation,
    /// The partition's last stable offset, or -1 if there is an error.
    pub(super) stable: i64,
    pub(super) next: i64,
    /// Number of bytes that this partition may still add to the response.
    bytes_left: usize,
}

/// The progress of a Fetch request across all its partitions.
pub(super) struct FetchProgress {
    pub(super) bytes: usize,
    pub(super) bytes_max: usize,
    /// The size of the last batch that was offered to the response, whether or not it has fitted.
    pub(super) last_batch_bytes: usize,
    /// The memory reserved for the collected bytes and for the read in progress.
    pub(super) charge: Charge,
    /// Whether a partition has more data than fits in the response. If so, the response is sent without
    /// waiting.
    pub(super) is_behind: bool,
    /// The earliest time at which a throttled partition may be read again.
    pub(super) resumes_at: Option<Duration>,
    /// Number of partitions that are being read from an object store.
    pub(super) background_reads: usize,
    /// The time at which the client's `max_wait_ms` expires, on the broker's clock.
    pub(super) deadline: Duration,
}

impl PartitionFetch {
    pub(super) fn new(taken: Taken, isolation: Isolation) -> Self {
        let Taken { id, key: (topic, index), offset, bytes_max, open } = taken;
        PartitionFetch {
            id,
            response: Partition { topic, index, error: Code::None, start: -1, end: -1, batches: Vec::new() },
            open,
            bounds: None,
            isolation,
            stable: -1,
            next: offset,
            requested: offset,
            bytes_left: bytes_max,
        }
    }

    pub(super) async fn open_reader(&mut self, context: &Context) {
        let enter = |opened: OpenPartition| async {
            let reader = opened.handle.index_reader().await?;
            let incarnation = opened.handle.incarnation().await?;
            Ok(Box::new(OpenReader { opened, incarnation, reader }))
        };
        match context
            .open_to_read(self.response.topic.as_str(), self.response.index, Operation::Read, enter)
            .await
        {
            Ok(open) => self.open = Some(open),
            Err(error) => self.fail(&error),
        }
    }

    /// Returns the offset at which a consumer continues, if nothing can be read there until the bounds change.
    pub(super) fn idle_offset(&self) -> Option<i64> {
        let bounds = self.bounds?;
        let idle = bounds.end_for(self.isolation).cast_signed()..=bounds.end.cast_signed();
        idle.contains(&self.next).then_some(self.next)
    }

    /// Stops reading this partition after an error. If batches were already collected, they are returned
    /// without the error, and the next request hits the error again.
    pub(super) fn fail(&mut self, error: &KafkaError) {
        tracing::debug!(
            topic = self.response.topic.as_str(),
            partition = self.response.index,
            reason = error.message,
            "could not fetch from a partition"
        );
        self.open = None;
        if self.response.batches.is_empty() {
            self.response.error = error.code;
        }
    }

    /// Adds this partition's available batches to the response. Reads once, and again only while the response
    /// is smaller than `bytes_min`.
    pub(super) async fn gather(
        &mut self,
        context: &Context,
        progress: &mut FetchProgress,
        bytes_min: usize,
    ) -> Result<(), KafkaError> {
        let Some(open) = &mut self.open else { return Ok(()) };
        context.recheck(&mut open.opened, Operation::Read).await?;
        let closed = || KafkaError::new(RETRIABLE, "the partition was closed on this broker");
        let mut bounds = open.reader.bounds().ok_or_else(closed)?;
        if self.next > bounds.end.cast_signed() {
            // OFFSET_OUT_OF_RANGE makes the client reset its position, so the bounds are read again first. A
            // produce response may have reached the client before the reader's bounds were updated.
            context.check_owned(&open.opened.topic)?;
            bounds = *open.reader.topic().index().await?.borrow();
        }
        self.bounds = Some(bounds);
        self.response.start = bounds.start.cast_signed();
        self.response.end = bounds.end.cast_signed();
        if !(self.response.start..=self.response.end).contains(&self.next) {
            return Err(Code::OffsetOutOfRange.into());
        }
        let end = bounds.end_for(self.isolation).cast_signed();
        self.stable = bounds.stable.cast_signed();
        if self.next >= end {
            open.reader.cancel_background_read();
        }
        while self.next < end && progress.is_worth_a_read(self.bytes_left) {
            let wanted = progress.reserve(self.bytes_left).await;
            progress.background_reads -= usize::from(open.reader.has_background_read());
            let may_start = progress.background_reads < BACKGROUND_READS_MAX;
            let read =
                open.reader.read_ready(self.next.unsigned_abs(), wanted, self.isolation, may_start).await?;
            progress.background_reads += usize::from(open.reader.has_background_read());
            let mut appender = BatchAppender {
                response: &mut self.response,
                next: &mut self.next,
                bytes_left: &mut self.bytes_left,
                progress,
            };
            match read {
                Read::Entries(entries) if let Some(view) = &open.opened.view => {
                    Box::pin(appender.add_commits(&entries, view, context)).await?;
                }
                Read::Entries(entries) => {
                    let outcome = appender.add_entries(&entries, &mut open.reader, context).await;
                    // The batches that were added before an error are sent too.
                    let next = appender.next.unsigned_abs();
                    let added = entries.partition_point(|entry| entry.end_index() <= next);
                    open.reader.meter(&entries[..added]);
                    if !outcome? {
                        // Other partitions may have something that needs no conversion.
                        progress.is_behind |= progress.bytes > 0;
                        break;
                    }
                }
                // Nothing can be read at the offset yet.
                Read::Gap(gap_end) if gap_end.cast_signed() <= *appender.next => break,
                // No record follows a gap that transactions have left at the end of a compacted partition.
                Read::Gap(gap_end) if gap_end.cast_signed() >= end => {
                    _ = appender.add(gap_end - 1, gap_end, marker::filler_batch())
                }
                // An empty batch advances the consumer past the gap in the offsets.
                Read::Gap(end) => _ = appender.add(end - 1, end, batch::build(&[], 0)),
                Read::Wait(until) => {
                    progress.resumes_at = Some(progress.resumes_at.map_or(until, |at| at.min(until)));
                    break;
                }
            }
            if progress.bytes >= bytes_min {
                break;
            }
        }
        progress.charge.set(progress.bytes);
        self.response.end = self.response.end.max(self.next);
        if self.isolation == Isolation::Committed && !self.response.batches.is_empty() {
            self.stable = self.stable.max(self.next);
        }
        progress.is_behind |= self.next < end && !progress.is_worth_a_read(self.bytes_left);
        Ok(())
    }
}

/// A helper that appends batches to one partition's response and updates the byte limits.
struct BatchAppender<'a> {
    response: &'a mut Partition,
    next: &'a mut i64,
    bytes_left: &'a mut usize,
    progress: &'a mut FetchProgress,
}

impl BatchAppender<'_> {
    /// Adds the entries that fit, and converts entries from Pulsar producers to Kafka batches. Returns false
    /// if it stopped because the tenant has no memory left for converted entries.
    async fn add_entries(
        &mut self,
        mut entries: &[Entry],
        reader: &mut IndexReader,
        context: &Context,
    ) -> Result<bool, KafkaError> {
        while let Some(first) = entries.first().filter(|_| self.progress.has_capacity(*self.bytes_left)) {
            if Form::Kafka.fits(first) {
                self.add(first.index, first.end_index(), first.bytes.clone());
                entries = &entries[1..];
                continue;
            }
            // A response that already has batches does not wait for memory, because it may itself hold the
            // memory that it would wait for.
            let clock = &context.service.clock;
            let deadline = self.progress.deadline;
            let may_wait = self.progress.bytes == 0;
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

    /// Adds the client's view of a shard's entries. A placeholder advances it past the last ones if it sees none of them.
    async fn add_commits(
        &mut self,
        entries: &[Entry],
        view: &TopicName,
        context: &Context,
    ) -> Result<(), KafkaError> {
        let mut reader = ViewReader::new(context, view);
        for entry in entries {
            if let Some(batch) = reader.batch_of(entry).await?
                && !self.add(entry.index, entry.end_index(), batch)
            {
                return Ok(());
            }
            tokio::task::consume_budget().await;
        }
        if let Some(end) = entries.last().map(Entry::end_index).filter(|end| end.cast_signed() > *self.next) {
            self.add(end - 1, end, placeholder(context.service.clock.unix_ms()));
        }
        // Most of what was read may be another tenant's, so one request reads only once.
        self.progress.is_behind = true;
        Ok(())
    }

    /// Appends a batch to the response. Returns false if the batch does not fit; no further batch of this
    /// partition is then accepted.
    fn add(&mut self, first: u64, end: u64, batch: Bytes) -> bool {
        let progress = &mut *self.progress;
        progress.last_batch_bytes = batch.len();
        // The first batch of a response is sent regardless of its size, because its consumer would otherwise
        // be stuck.
        if progress.bytes > 0
            && (batch.len() > *self.bytes_left || progress.bytes + batch.len() > progress.bytes_max)
        {
            *self.bytes_left = 0;
            return false;
        }
        *self.bytes_left = self.bytes_left.saturating_sub(batch.len());
        progress.bytes += batch.len();
        *self.next = end.cast_signed();
        self.response.batches.push((first.cast_signed(), batch));
        true
    }
}

impl FetchProgress {
    fn has_capacity(&self, bytes_left: usize) -> bool {
        self.bytes == 0 || (bytes_left > 0 && self.bytes < self.bytes_max)
    }

    /// Returns whether another batch is likely to fit. A read returns at least one batch, so every remaining partition of a
    /// nearly full response would otherwise read one in vain. A response that is less than half full always goes on.
    fn is_worth_a_read(&self, bytes_left: usize) -> bool {
        let expected = self.last_batch_bytes.min(self.bytes_max / 2);
        self.has_capacity(bytes_left) && self.bytes + expected <= self.bytes_max
    }

    /// Reserves response memory for the next read, and returns the maximum number of bytes to read.
    async fn reserve(&mut self, bytes_left: usize) -> usize {
        self.charge.set(self.bytes);
        // A response that has batches does not wait, because it may itself hold the memory that it would wait for.
        if self.bytes == 0 {
            self.charge.account().wait_for_room(Purpose::Responses).await;
        }
        if self.charge.is_scarce() {
            self.bytes_max = self.bytes_max.min(self.bytes + LOW_MEMORY_BYTES);
        }
        let wanted = bytes_left.min(self.bytes_max.saturating_sub(self.bytes));
        self.charge.add(wanted);
        wanted
    }
}
