//! Encodes the durable part of a topic's transaction table. A snapshot describes the log up to one position, and
//! the next owner replays the entries after it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use prost::Message;

use super::table::FirstEntry;
use super::{Fingerprint, PositionSet, ProducerEpoch, Table, TransactionId};

const VERSION: u32 = 1;

#[derive(Message)]
struct Snapshot {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, tag = "2")]
    last_ledger_id: u64,
    #[prost(uint64, tag = "3")]
    last_entry_id: u64,
    #[prost(message, repeated, tag = "4")]
    open: Vec<StoredOpen>,
    #[prost(btree_map = "uint64, bytes", tag = "5")]
    aborted: BTreeMap<u64, Vec<u8>>,
}

#[derive(Message)]
struct StoredOpen {
    #[prost(uint64, tag = "1")]
    coordinator: u64,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(btree_map = "uint64, bytes", tag = "3")]
    entries: BTreeMap<u64, Vec<u8>>,
    #[prost(uint64, optional, tag = "4")]
    first_index: Option<u64>,
    #[prost(int64, optional, tag = "5")]
    producer_id: Option<i64>,
    #[prost(int32, tag = "6")]
    epoch: i32,
    #[prost(fixed64, repeated, tag = "7")]
    fingerprints: Vec<u64>,
}

/// Encodes the table, to which exactly the entries up to `last` have been applied.
pub(super) fn encode(table: &Table, last: Position) -> Bytes {
    let written = table.open.iter().filter(|(_, open)| !open.entries.is_empty());
    let open = written.map(|(id, open)| {
        let producer = open.first.and_then(|first| first.producer);
        StoredOpen {
            coordinator: id.coordinator,
            number: id.number,
            entries: open.entries.encode(),
            first_index: open.first.and_then(|first| first.index),
            producer_id: producer.map(|producer| producer.producer_id),
            epoch: producer.map_or(0, |producer| producer.epoch.into()),
            fingerprints: open.recent.up_to(last).map(|fingerprint| fingerprint.0).collect(),
        }
    });
    let snapshot = Snapshot {
        version: VERSION,
        last_ledger_id: last.ledger_id.0,
        last_entry_id: last.entry_id.0,
        open: open.collect(),
        aborted: table.aborted.encode(),
    };
    snapshot.encode_to_vec().into()
}

/// Adds a snapshot to a table that has no entries yet, and returns the last position that the snapshot covers.
/// After an error the table is unchanged.
pub(super) fn restore(table: &mut Table, encoded: &[u8]) -> io::Result<Position> {
    let snapshot = Snapshot::decode(encoded).map_err(io::Error::other)?;
    if snapshot.version != VERSION {
        return Err(io::Error::other(format!("version {} is unknown", snapshot.version)));
    }
    let aborted = PositionSet::decode(snapshot.aborted)?;
    let mut open = Vec::new();
    for stored in snapshot.open {
        let entries = PositionSet::decode(stored.entries)?;
        let position = entries.first().ok_or_else(|| io::Error::other("a transaction has no entries"))?;
        let producer =
            stored.producer_id.map(|producer_id| ProducerEpoch { producer_id, epoch: stored.epoch as i16 });
        let id = TransactionId { coordinator: stored.coordinator, number: stored.number };
        open.push((
            id,
            FirstEntry { position, index: stored.first_index, producer },
            entries,
            stored.fingerprints,
        ));
    }
    table.aborted = Arc::new(aborted);
    let last = Position::new(LedgerId(snapshot.last_ledger_id), EntryId(snapshot.last_entry_id));
    for (id, first, entries, fingerprints) in open {
        table.note_entry(id, first);
        table.open.entry(id).or_default().entries = entries;
        for fingerprint in fingerprints {
            table.note_fingerprint(id, last, Fingerprint(fingerprint));
        }
    }
    Ok(last)
}
