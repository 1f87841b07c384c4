//! Encodes the head of a durable cursor, which is its record in the metadata store (Pulsar's
//! `ManagedCursorInfo`).

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger as wire;
use prost::Message;

use super::codec;
use super::error::DecodeError;
use super::extension::Extension;
use super::snapshot::Snapshot;
use crate::managed_ledger::MarkDelete;

/// A cursor's record in the metadata store.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Head {
    /// The ledger whose last record holds the cursor's state, or `None` if the state is in `snapshot`.
    pub(super) ledger: Option<LedgerId>,
    /// A ledger that was created to succeed `ledger`, and holds no confirmed state. The next write of the
    /// head either switches to it or deletes it.
    pub(super) next_ledger: Option<LedgerId>,
    /// The cursor's state when the head was written. It is the fallback if the ledger cannot be read. Pulsar
    /// omits it if there is a ledger.
    pub(super) snapshot: Option<Snapshot>,
    /// The properties of the subscription.
    pub(super) properties: BTreeMap<String, String>,
    /// Time at which the head was written, in ms since the Unix epoch.
    pub(super) last_active_ms: u64,
    /// Time since which the cursor has had no consumer, in ms since the Unix epoch, if its owner recorded
    /// that.
    pub(super) unused_since_ms: Option<u64>,
    /// The encoded state of a large cursor whose bookies were too slow when it closed. It is newer than the other two
    /// places. Pulsar and releases before format version 5 use those, and drop this one when they take the cursor over.
    pub(super) final_record: Option<Bytes>,
}

/// The fields that Magnetar adds to `ManagedCursorInfo`. Pulsar and older releases skip them as unknown.
#[derive(Message)]
struct Additions {
    #[prost(int64, optional, tag = "1002")]
    next_ledger: Option<i64>,
    #[prost(bytes = "bytes", optional, tag = "1005")]
    final_record: Option<Bytes>,
}

impl Head {
    pub(super) fn encode(&self) -> Bytes {
        let snapshot = self.snapshot.as_ref();
        let mark = snapshot.map(|snapshot| snapshot.mark.to_wire());
        // If a ledger holds the full state, the head stores only the mark-delete position as a fallback.
        let inline = snapshot.filter(|_| self.ledger.is_none());
        let info = wire::ManagedCursorInfo {
            cursors_ledger_id: self.ledger.map_or(-1, LedgerId::to_wire),
            mark_delete_ledger_id: mark.map(|(ledger, _)| ledger),
            mark_delete_entry_id: mark.map(|(_, entry)| entry),
            individual_deleted_messages: inline
                .map_or_else(Vec::new, |inline| codec::encode_ranges(inline.acked.iter())),
            properties: inline.map_or_else(Vec::new, |inline| codec::encode_properties(&inline.properties)),
            last_active: Some(self.last_active_ms as i64),
            batched_entry_deletion_index_info: inline
                .map_or_else(Vec::new, |inline| codec::encode_batches(&inline.batches)),
            cursor_properties: self
                .properties
                .iter()
                .map(|(name, value)| wire::StringProperty { name: name.clone(), value: value.clone() })
                .collect(),
            unused_since: self.unused_since_ms.and_then(|at| i64::try_from(at).ok()),
        };
        let mut bytes = info.encode_to_vec();
        let next_ledger = self.next_ledger.map(LedgerId::to_wire);
        Additions { next_ledger, final_record: self.final_record.clone() }.encode_raw(&mut bytes);
        if let Some(inline) = inline {
            inline.extension.append_to(&mut bytes);
        }
        bytes.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let info = wire::ManagedCursorInfo::decode(bytes)?;
        let ledger = LedgerId::from_wire(info.cursors_ledger_id);
        let snapshot = match info.mark_delete_ledger_id {
            None => None,
            Some(id) => Some(Snapshot {
                mark: MarkDelete::from_wire(id, info.mark_delete_entry_id.unwrap_or(-1))
                    .ok_or(DecodeError::InvalidMarkDelete)?,
                acked: codec::decode_ranges(&info.individual_deleted_messages)?.into_iter().collect(),
                batches: codec::decode_batches(&info.batched_entry_deletion_index_info)?,
                properties: codec::decode_properties(info.properties),
                extension: Extension::decode(bytes)?,
            }),
        };
        if ledger.is_none() && snapshot.is_none() {
            return Err(DecodeError::MissingMarkDelete);
        }
        let properties =
            info.cursor_properties.into_iter().map(|property| (property.name, property.value)).collect();
        let last_active_ms = u64::try_from(info.last_active.unwrap_or(0)).unwrap_or(0);
        let unused_since_ms = info.unused_since.and_then(|at| u64::try_from(at).ok());
        let Additions { next_ledger, final_record } = Additions::decode(bytes)?;
        let next_ledger = next_ledger.and_then(LedgerId::from_wire);
        Ok(Self { ledger, next_ledger, snapshot, properties, last_active_ms, unused_since_ms, final_record })
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::EntryId;
    use proptest::prelude::*;

    use super::super::ranges::AckedRange;
    use super::*;

    #[test]
    fn a_head_survives_encoding_and_keeps_only_the_mark_beside_a_ledger() {
        let inline = Head {
            ledger: None,
            next_ledger: Some(LedgerId(8)),
            snapshot: Some(Snapshot {
                extension: Extension::default(),
                mark: MarkDelete { ledger_id: LedgerId(4), entry: Some(EntryId(2)) },
                acked: [AckedRange { ledger_id: LedgerId(4), first: EntryId(4), last: EntryId(5) }]
                    .into_iter()
                    .collect(),
                batches: Default::default(),
                properties: vec![("p".into(), 1)],
            }),
            properties: BTreeMap::from([("k".into(), "v".into())]),
            last_active_ms: 77,
            unused_since_ms: Some(70),
            final_record: Some(Bytes::from_static(b"state")),
        };
        assert_eq!(Head::decode(&inline.encode()), Ok(inline.clone()));
        let beside = Head { ledger: Some(LedgerId(9)), ..inline };
        let decoded = Head::decode(&beside.encode()).unwrap();
        assert_eq!(decoded.ledger, Some(LedgerId(9)));
        let snapshot = decoded.snapshot.unwrap();
        assert_eq!((snapshot.mark, snapshot.acked.len()), (beside.snapshot.unwrap().mark, 0));
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_head_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Head::decode(&bytes);
        }
    }
}
