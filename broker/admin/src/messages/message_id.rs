//! Converts message ids to and from the JSON of admin requests and responses.

use std::collections::BTreeMap;

use magnetar_broker_topic::StartPosition;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};

/// A message id in a request body. As in the binary protocol, ledger −1 means earliest and the maximum ledger
/// id means latest; some tools send these two as words.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum MessageId {
    Word(String),
    Id(IdFields),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "MessageIdFields")]
pub(crate) struct IdFields {
    ledger_id: i64,
    entry_id: i64,
    /// Whether to start after this message instead of at it. Pulsar's own tools name the field
    /// `excluded`.
    #[serde(default, alias = "excluded")]
    is_excluded: bool,
    /// Index of the message within its batch; −1 means that no index is given.
    #[serde(default)]
    batch_index: Option<i32>,
    #[serde(default)]
    properties: Option<BTreeMap<String, String>>,
}

impl MessageId {
    /// Returns the position at which a cursor starts when it is set to this id.
    pub(crate) fn start(&self) -> AdminResult<StartPosition> {
        match self {
            MessageId::Word(word) if word == "earliest" => Ok(StartPosition::Earliest),
            MessageId::Word(word) if word == "latest" => Ok(StartPosition::Latest),
            MessageId::Word(word) => Err(AdminError::bad_request(format!(
                "{word:?} is not a message id; use earliest, latest or {{\"ledgerId\", \"entryId\"}}"
            ))),
            MessageId::Id(IdFields { ledger_id, entry_id, is_excluded, .. }) => {
                Ok(after(StartPosition::of_id(*ledger_id, *entry_id, Vec::new()), *is_excluded))
            }
        }
    }

    pub(crate) fn batch_index(&self) -> Option<u32> {
        let MessageId::Id(fields) = self else { return None };
        u32::try_from(fields.batch_index?).ok()
    }

    /// Returns the entry's position and the index of the first message to deliver from its batch, or `None`
    /// if the id has no batch index.
    pub(crate) fn in_batch(&self) -> Option<(Position, u32)> {
        let MessageId::Id(IdFields { ledger_id, entry_id, is_excluded, .. }) = self else {
            return None;
        };
        let index = self.batch_index()?;
        let position = Position::new(LedgerId::from_wire(*ledger_id)?, EntryId::from_wire(*entry_id)?);
        Some((position, index + u32::from(*is_excluded)))
    }

    /// Returns the entry's position and whether that entry is included, or `None` if the id lies before the
    /// first entry.
    pub(crate) fn entry(&self) -> AdminResult<Option<(Position, bool)>> {
        let MessageId::Id(IdFields { ledger_id, entry_id, is_excluded, .. }) = self else {
            return Err(AdminError::bad_request(r#"expected a message id: {"ledgerId", "entryId"}"#));
        };
        let position = LedgerId::from_wire(*ledger_id).zip(EntryId::from_wire(*entry_id));
        Ok(position.map(|(ledger, entry)| (Position::new(ledger, entry), !is_excluded)))
    }

    /// Returns the subscription properties that were sent together with this id.
    pub(crate) fn into_properties(self) -> BTreeMap<String, String> {
        match self {
            MessageId::Id(IdFields { properties: Some(properties), .. }) => properties,
            _ => BTreeMap::new(),
        }
    }
}

/// The ids of messages to skip individually, in the format of PIP-423 with `"type": "messageId"`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageIds {
    message_ids: Vec<Skipped>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SkippedMessage")]
struct Skipped {
    ledger_id: u64,
    entry_id: u64,
    #[serde(default)]
    batch_index: Option<i32>,
}

impl MessageIds {
    /// Returns the position of each listed entry, and the index of the message if only one of a batch is meant.
    pub(crate) fn positions(&self) -> Vec<(Position, Option<u32>)> {
        let position = |id: &Skipped| {
            let index = id.batch_index.and_then(|index| u32::try_from(index).ok());
            (Position::new(LedgerId(id.ledger_id), EntryId(id.entry_id)), index)
        };
        self.message_ids.iter().map(position).collect()
    }
}

fn after(start: StartPosition, excluded: bool) -> StartPosition {
    match start {
        StartPosition::At { position, .. } if excluded => {
            let entry_id = EntryId(position.entry_id.0.saturating_add(1));
            StartPosition::At { position: Position { entry_id, ..position }, ack_set: Vec::new() }
        }
        start => start,
    }
}

/// Returns the ack set of a batch of `size` messages, of which those from `first` on are unacknowledged.
pub(crate) fn ack_set_from(first: u32, size: u32) -> Vec<u64> {
    let wanted = |word: u32| {
        let bits = (0..64).filter(|bit| (first..size).contains(&(word * 64 + bit)));
        bits.fold(0, |set, bit| set | 1_u64 << bit)
    };
    (0..size.div_ceil(64)).map(wanted).collect()
}

/// Returns the start position for message `first` of a batch of `size` messages, or the position after the
/// batch if `first` is out of range.
pub(crate) fn start_in_batch(position: Position, first: u32, size: u32) -> StartPosition {
    let ack_set = if first == 0 { Vec::new() } else { ack_set_from(first, size) };
    after(StartPosition::At { position, ack_set }, first >= size)
}

/// A message id in a response. The ledger and the entry are −1 if there is no message.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessagePosition {
    ledger_id: i64,
    entry_id: i64,
    partition_index: i64,
}

impl MessagePosition {
    pub(crate) fn new(partition: Option<u32>, position: Option<Position>) -> MessagePosition {
        MessagePosition {
            ledger_id: position.map_or(-1, |position| position.ledger_id.0.cast_signed()),
            entry_id: position.map_or(-1, |position| position.entry_id.0.cast_signed()),
            partition_index: partition.map_or(-1, i64::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(body: &str) -> StartPosition {
        serde_json::from_str::<MessageId>(body).expect("a message id").start().expect("a start")
    }

    #[test]
    fn both_ends_of_a_topic_are_understood_as_words_and_as_ids() {
        assert_eq!(start("\"earliest\""), StartPosition::Earliest);
        assert_eq!(start("\"latest\""), StartPosition::Latest);
        assert_eq!(start(r#"{"ledgerId":-1,"entryId":-1,"partitionIndex":-1}"#), StartPosition::Earliest);
        let latest = r#"{"ledgerId":9223372036854775807,"entryId":9223372036854775807,"partitionIndex":-1}"#;
        assert_eq!(start(latest), StartPosition::Latest);
    }

    #[test]
    fn a_message_within_a_batch_is_where_its_entry_starts() {
        let of = |body: &str| serde_json::from_str::<MessageId>(body).expect("a message id").in_batch();
        let position = Position::new(LedgerId(3), EntryId(4));
        let id = |more: &str| of(&format!(r#"{{"ledgerId":3,"entryId":4{more}}}"#));
        assert_eq!((id(""), id(r#","batchIndex":-1"#)), (None, None));
        assert_eq!(id(r#","batchIndex":2,"excluded":true"#), Some((position, 3)));
        let at = |ack_set| StartPosition::At { position, ack_set };
        assert_eq!(start_in_batch(position, 0, 70), at(vec![]));
        assert_eq!(start_in_batch(position, 62, 70), at(vec![3 << 62, (1 << 6) - 1]));
        assert_eq!(start_in_batch(position, 3, 3), after(at(vec![]), true));
    }

    #[test]
    fn an_excluded_id_starts_at_the_entry_after_it() {
        for name in ["isExcluded", "excluded"] {
            let StartPosition::At { position, .. } =
                start(&format!(r#"{{"ledgerId":3,"entryId":4,"{name}":true}}"#))
            else {
                panic!("not a position");
            };
            assert_eq!((position.ledger_id.0, position.entry_id.0), (3, 5));
        }
    }
}
