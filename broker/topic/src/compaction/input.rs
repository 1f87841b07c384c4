//! Reads the input of a compaction: the previous compacted ledger, and then the log up to the new horizon.

use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::entry::headers_and_payload;
use magnetar_proto_pulsar::stamp::Stamp;

use super::compacted::Compacted;
use super::entry::CompactedEntry;
use super::error::JobError;
use super::job::Job;
use crate::delivery::after;
use crate::index::EntryIndex;

/// Maximum number of entries per read. `READ_BYTES` limits their size.
const READ_ENTRIES: usize = 1_000;
const READ_BYTES: usize = 4 << 20;

pub(super) struct Input<'a> {
    job: &'a Job,
    former: Option<(&'a Compacted, u64)>,
    from: Position,
    last: Option<Position>,
    /// Position and end index of the last entry read from the log, if the topic is indexed.
    pub(super) located: Option<EntryIndex>,
}

impl<'a> Input<'a> {
    pub(super) fn new(job: &'a Job) -> Self {
        let former = job.former.as_ref().map(|former| (former, 0));
        Input { job, former, from: job.from, last: None, located: None }
    }

    /// Returns the next unexpired entries, including the broker's stamps, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<CompactedEntry>>, JobError> {
        if self.job.stop.load(Ordering::Relaxed) {
            return Err(JobError::Closed);
        }
        if let Some((former, first)) = &mut self.former {
            let (mut entries, next) = former.read_stored(*first, READ_ENTRIES, READ_BYTES).await?;
            *first = next;
            if !entries.is_empty() {
                entries.retain(|entry| Some(entry.position) > self.job.expired);
                return Ok(Some(entries));
            }
            self.former = None;
        }
        if self.last == Some(self.job.to) || self.job.from > self.job.to {
            return Ok(None);
        }
        let read = self.job.topic.read(self.from, READ_ENTRIES, READ_BYTES, self.job.to).await?;
        let Some((end, _)) = read.last() else {
            // Fail, because compacting only a part of the range would lose the remaining entries.
            return Err(JobError::Short(self.last, self.job.to));
        };
        self.last = Some(*end);
        self.from = after(*end);
        let mut entries = Vec::with_capacity(read.len());
        for (position, stored) in read {
            let bytes = self.stamped(position, stored).await?;
            let is_aborted = self.job.aborted.as_ref().is_some_and(|aborted| aborted.contains(position));
            if Some(position) > self.job.expired && !is_aborted {
                entries.push(CompactedEntry { position, bytes, compacted_ms: None });
            }
        }
        Ok(Some(entries))
    }

    /// Returns the entry's bytes with a stamp if the topic is indexed. An entry stored before indexing gets
    /// its stamp here, or its index would be lost when its ledger is deleted.
    async fn stamped(&mut self, position: Position, stored: Bytes) -> Result<Bytes, JobError> {
        let plain = headers_and_payload(&stored).map_err(|error| JobError::Entry(position, error))?;
        if let Some(index) = Stamp::of(&stored).and_then(|stamp| stamp.time_max_ms.and(stamp.index)) {
            self.located = Some(EntryIndex { position, end_index: index + 1 });
            return Ok(stored);
        }
        let Some(locator) = &self.job.locator else { return Ok(plain) };
        let entry = parse(position, stored);
        let end_index = match self.located.filter(|known| after(known.position) == position) {
            Some(known) => known.end_index + u64::from(entry.summary.num_messages),
            None => locator.locate(position, None).await?.end_index,
        };
        self.located = Some(EntryIndex { position, end_index });
        if entry.bytes.is_empty() {
            return Ok(plain);
        }
        let stamp = Stamp {
            stored_ms: self.job.ages.span(locator.ledgers(), position, self.job.now_ms).time_of(&entry),
            index: Some(end_index - 1),
            time_max_ms: Some(entry.summary.publish_time),
            ..Stamp::default()
        };
        let mut out = BytesMut::new();
        stamp.write(&mut out);
        out.extend_from_slice(&entry.bytes);
        Ok(out.freeze())
    }
}
