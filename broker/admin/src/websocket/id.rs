//! Encodes message ids as the WebSocket API does: the protobuf form of Pulsar's clients, in Base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_broker_topic::Acked;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::MessageIdData;
use prost::Message;

/// Maximum size of a batch that an id may claim. An acknowledgement takes one bit for each message.
const BATCH_SIZE_MAX: u32 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MessageId {
    pub(super) partition: Option<u32>,
    pub(super) position: Position,
    /// The message's index in its batch, and the size of the batch.
    pub(super) batch: Option<(u32, u32)>,
}

impl MessageId {
    pub(super) fn encode(self) -> String {
        let data = MessageIdData {
            ledger_id: self.position.ledger_id.0,
            entry_id: self.position.entry_id.0,
            partition: self.partition.map(u32::cast_signed),
            batch_index: self.batch.map(|(index, _)| index.cast_signed()),
            batch_size: self.batch.map(|(_, size)| size.cast_signed()),
            ..MessageIdData::default()
        };
        BASE64_STANDARD.encode(data.encode_to_vec())
    }

    pub(super) fn decode(text: &str) -> Option<MessageId> {
        // A plus sign becomes a space if a client does not escape it in a URL.
        let bytes = BASE64_STANDARD.decode(text.replace(' ', "+")).ok().filter(|bytes| !bytes.is_empty())?;
        let data = MessageIdData::decode(&bytes[..]).ok()?;
        let unsigned = |number: Option<i32>| number.and_then(|number| u32::try_from(number).ok());
        let position = Position::new(
            LedgerId::from_wire(data.ledger_id.cast_signed())?,
            EntryId::from_wire(data.entry_id.cast_signed())?,
        );
        let batch = unsigned(data.batch_index).map(|index| (index, unsigned(data.batch_size).unwrap_or(0)));
        Some(MessageId { partition: unsigned(data.partition), position, batch })
    }

    /// Returns the acknowledgement of this message alone, or `None` if the id's place in its batch is impossible.
    pub(super) fn acked(self) -> Option<Acked> {
        let Some((index, size)) = self.batch.filter(|batch| *batch != (0, 1)) else {
            return Some(Acked { position: self.position, remaining: Vec::new(), batch_size: None });
        };
        if index >= size || size > BATCH_SIZE_MAX {
            return None;
        }
        let mut remaining = Vec::from_iter(
            (0..size).step_by(64).map(|first| u64::MAX >> 64_u32.saturating_sub(size - first)),
        );
        remaining[index as usize / 64] &= !(1 << (index % 64));
        Some(Acked { position: self.position, remaining, batch_size: Some(size) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_survives_its_encoding_and_acknowledges_only_its_own_message() {
        let id =
            |batch| MessageId { partition: Some(2), position: Position::new(LedgerId(7), EntryId(9)), batch };
        let remaining =
            |batch| MessageId::decode(&id(batch).encode()).unwrap().acked().map(|acked| acked.remaining);
        assert_eq!(MessageId::decode(&id(Some((1, 3))).encode()), Some(id(Some((1, 3)))));
        assert_eq!(remaining(None), Some(vec![]));
        assert_eq!(remaining(Some((1, 3))), Some(vec![0b101]));
        assert_eq!(remaining(Some((64, 66))), Some(vec![u64::MAX, 0b10]));
        assert_eq!([remaining(Some((3, 3))), remaining(Some((0, 1 << 30)))], [None, None]);
    }
}
