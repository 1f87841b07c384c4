//! Encodes the parts of a cursor's state that Pulsar's records have no field for. They are appended to the cursor's
//! record and to its head, where Pulsar and older releases skip them as unknown fields.

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use prost::Message;

use super::error::DecodeError;
use super::pending::{AckOwner, PendingAck, PendingAcks};

/// The state that Magnetar stores with a cursor in addition to Pulsar's.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Extension {
    pub(super) pending: PendingAcks,
    /// Opaque state that the owner of an internal cursor stores with it.
    pub(super) attachment: Bytes,
}

#[derive(Message)]
struct Stored {
    #[prost(message, repeated, tag = "1003")]
    pending: Vec<StoredAck>,
    #[prost(bytes = "bytes", tag = "1004")]
    attachment: Bytes,
}

#[derive(Message)]
struct StoredAck {
    #[prost(uint64, tag = "1")]
    owner_high: u64,
    #[prost(uint64, tag = "2")]
    owner_low: u64,
    #[prost(uint64, tag = "3")]
    ledger_id: u64,
    #[prost(uint64, tag = "4")]
    entry_id: u64,
    #[prost(uint64, repeated, tag = "5")]
    taken: Vec<u64>,
    #[prost(uint32, tag = "6")]
    size: u32,
    #[prost(bool, tag = "7")]
    is_cumulative: bool,
}

impl Extension {
    /// Appends the fields to an encoded record. An empty extension appends nothing.
    pub(super) fn append_to(&self, record: &mut Vec<u8>) {
        let stored = |(owner, ack): (AckOwner, &PendingAck), is_cumulative| StoredAck {
            owner_high: (owner.0 >> 64) as u64,
            owner_low: owner.0 as u64,
            ledger_id: ack.position.ledger_id.0,
            entry_id: ack.position.entry_id.0,
            taken: ack.taken.clone(),
            size: ack.size,
            is_cumulative,
        };
        let individual = self.pending.individual().map(|ack| stored(ack, false));
        let pending = individual.chain(self.pending.cumulative().map(|ack| stored(ack, true))).collect();
        Stored { pending, attachment: self.attachment.clone() }.encode_raw(record);
    }

    pub(super) fn decode(record: &[u8]) -> Result<Self, DecodeError> {
        let stored = Stored::decode(record)?;
        let mut pending = PendingAcks::default();
        for ack in stored.pending {
            let owner = AckOwner(u128::from(ack.owner_high) << 64 | u128::from(ack.owner_low));
            let position = Position::new(LedgerId(ack.ledger_id), EntryId(ack.entry_id));
            if ack.is_cumulative && pending.cumulative().is_some() {
                return Err(DecodeError::SeveralCumulativeAcks);
            }
            pending.add(owner, PendingAck { position, taken: ack.taken, size: ack.size }, ack.is_cumulative);
        }
        Ok(Extension { pending, attachment: stored.attachment })
    }
}
