//! Appends records to a cursor's ledger, and reads the newest state back.

use bytes::Bytes;
use magnetar_ledger::{Event, LedgerError, Reader, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::changes::{self, Chain, Record};
use super::codec;
use super::error::{CursorError, DecodeError};
use super::parts::{self, PART_BYTES, Piece};
use super::snapshot::Snapshot;

/// Number of entries after which a cursor ledger is rolled over. Recovery reads only the last records, but
/// bookies store all of them.
const MAX_RECORDS: u64 = 50_000;
/// Size in bytes after which a cursor ledger is rolled over, once a whole record is due.
const MAX_LEDGER_BYTES: u64 = 64 << 20;

/// The open ledger of a cursor.
pub(super) struct RecordWriter {
    writer: Writer,
    /// The ensemble size with which the ledger was created.
    ensemble: u32,
    /// The chain with which the ledger ends. Each write takes it and only a confirmed one leaves another, so a whole
    /// record follows a write that has failed or was cancelled.
    chain: Option<Chain>,
}

impl RecordWriter {
    pub(super) fn new(writer: Writer, ensemble: u32) -> Self {
        RecordWriter { writer, ensemble, chain: None }
    }

    pub(super) fn id(&self) -> LedgerId {
        self.writer.id()
    }

    pub(super) fn take_chain(&mut self) -> Option<Chain> {
        self.chain.take()
    }

    /// Makes the next record a whole one, unless the state is too large for Pulsar to read anyway. A state may have shrunk
    /// since its last whole record.
    pub(super) fn prepare_close(&mut self, snapshot: &Snapshot) {
        self.chain.take_if(|_| codec::encode(snapshot).len() <= PART_BYTES);
    }

    /// Returns false if the ledger must be rolled over instead, because it is full or has more than `ensemble_max` bookies.
    pub(super) fn accepts(&self, record: &Record, ensemble_max: u32) -> bool {
        self.ensemble <= ensemble_max
            && self.writer.last_add_pushed().is_none_or(|last| last.0 + 1 < MAX_RECORDS)
            && (!record.is_whole || self.writer.length() < MAX_LEDGER_BYTES)
    }

    /// Appends a record and returns when it is durable. Parts are written one at a time, because the writer does
    /// not limit the entries in flight.
    pub(super) async fn append(&mut self, record: Record) -> Result<(), LedgerError> {
        for entry in parts::split(record.bytes) {
            self.append_entry(entry).await?;
        }
        self.chain = record.chain;
        Ok(())
    }

    async fn append_entry(&mut self, entry: Bytes) -> Result<(), LedgerError> {
        let id = self.writer.append(entry).map_err(|refused| refused.error)?;
        while self.writer.last_add_confirmed().is_none_or(|last| last < id) {
            if let Event::Failed(error) = self.writer.next().await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Writes all parts of a large record but the last one, as a crash would leave it.
    #[cfg(test)]
    pub(super) async fn append_torn(&mut self, record: Bytes) {
        self.chain = None;
        let mut parts = parts::split(record);
        parts.pop().expect("a record has at least one part");
        for part in parts {
            self.append_entry(part).await.expect("appended");
        }
    }

    pub(super) async fn close(self) -> Result<(), LedgerError> {
        self.writer.close().await.map(drop)
    }
}

/// Returns the newest state in the recovered ledger of the cursor `name`. Returns `None` if the ledger has none, or if an
/// operator has accepted the loss of its newest record.
pub(super) async fn newest_snapshot(reader: &Reader, name: &str) -> Result<Option<Snapshot>, CursorError> {
    let corrupt = |error: DecodeError| error.for_cursor(name);
    let Some((last, newest)) = newest_record(reader, reader.last_entry(), name).await? else {
        return Ok(None);
    };
    let number = changes::number_of(&newest).map_err(corrupt)?;
    if number > 0 {
        let broken = || corrupt(DecodeError::BrokenChain { number: 0 });
        let whole_end = last.0.checked_sub(number).map(EntryId).ok_or_else(broken)?;
        if let Some((end, whole)) = newest_record(reader, Some(whole_end), name).await?
            && let Some(later) = entries(reader, whole_end.next(), last).await?
        {
            if end != whole_end {
                return Err(broken());
            }
            return changes::replay(&whole, &later).map(Some).map_err(corrupt);
        }
        tracing::warn!(cursor = name, ledger = %reader.id(), "an entry of the cursor ledger was lost, so acknowledged \
             messages after the mark-delete position may be redelivered");
    }
    codec::decode(&newest).map(Some).map_err(corrupt)
}

/// Returns the state in an entry that holds all of it. For any other entry, [`newest_snapshot`] finds the state or the error.
pub(super) fn whole_snapshot(entry: Bytes) -> Option<Snapshot> {
    let Ok(Piece::Whole(record)) = parts::parse(entry) else { return None };
    if record.is_empty() || changes::number_of(&record).ok()? > 0 {
        return None;
    }
    codec::decode(&record).ok()
}

/// Returns the newest complete record up to the entry `end`, with its last entry. A record that a crash cut short is
/// skipped, because it was never confirmed. Returns `None` if an operator has accepted the loss of that record.
async fn newest_record(
    reader: &Reader,
    mut end: Option<EntryId>,
    name: &str,
) -> Result<Option<(EntryId, Bytes)>, CursorError> {
    let corrupt = |error: DecodeError| error.for_cursor(name);
    while let Some(last) = end {
        let Some(mut read) = entries(reader, last, last).await? else { return Ok(None) };
        let entry = read.pop().ok_or_else(|| corrupt(DecodeError::MissingLastEntry))?;
        let (index, is_complete) = match parts::parse(entry).map_err(corrupt)? {
            Piece::Whole(record) => return Ok(Some((last, record))),
            Piece::Part { index, count, .. } => (u64::from(index), index + 1 == count),
        };
        let first = last.0.checked_sub(index).map(EntryId);
        let first = first.ok_or_else(|| corrupt(DecodeError::MissingPart { index: 0 }))?;
        if is_complete {
            let Some(read) = entries(reader, first, last).await? else { return Ok(None) };
            let pieces: Result<Vec<Piece>, DecodeError> = read.into_iter().map(parts::parse).collect();
            return Ok(Some((last, pieces.and_then(parts::join).map_err(corrupt)?)));
        }
        end = first.prev();
    }
    Ok(None)
}

/// Reads all entries of a range. Returns `None` if one of them is empty, which means that it stands for a lost one.
async fn entries(reader: &Reader, first: EntryId, last: EntryId) -> Result<Option<Vec<Bytes>>, LedgerError> {
    let mut entries: Vec<Bytes> = Vec::new();
    let mut next = first;
    // A read returns at least one entry. It stops before one that it cannot read, and the next read reports the error.
    while next <= last {
        for (id, entry) in reader.read(next, last, usize::MAX).await? {
            next = id.next();
            entries.push(entry);
        }
    }
    let is_lost = entries.iter().any(Bytes::is_empty);
    Ok((!is_lost).then_some(entries))
}
