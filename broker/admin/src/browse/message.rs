//! Defines the JSON types with which the REST API returns messages and accepts edits.

use std::collections::BTreeMap;

use magnetar_broker_message::schemas::Format;
use magnetar_broker_topic::dead_letter_notes as notes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Id;

/// One line of the response to `GET …/messages`. The last line is `End` or `Error`; if neither arrives, the
/// response was truncated.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    Message(Message),
    /// A progress report, sent about twice per second.
    Progress(Progress),
    End(Progress),
    Error(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Number of messages examined so far.
    pub searched: u64,
    /// Estimated number of entries that remain to be searched.
    pub entries_left: u64,
    /// The resume positions, set only in the final line. Passing them as `from` continues the search where it
    /// stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<Id>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Message {
    pub id: Id,
    /// The offset by which Kafka's and RocketMQ's clients know the message, if it was stored with one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The publish time according to the producer's clock, in UTC, so that the strings sort chronologically.
    pub time: String,
    pub key: Option<String>,
    /// The key's bytes in hex, if they are not printable text. `key` may then be in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    pub properties: BTreeMap<String, String>,
    pub producer: String,
    /// Size of the uncompressed payload in bytes.
    pub size: usize,
    pub format: Format,
    pub payload: String,
    /// The reason why `payload` is not the complete message: it is cut (truncated), encrypted, a chunk, or
    /// damaged. It begins with `aborted` or `uncommitted` if the message's transaction keeps it from consumers, and with
    /// `deleted` if it lies before the topic's first offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl Message {
    /// Returns false if the message's transaction keeps it from consumers.
    pub fn is_committed(&self) -> bool {
        self.note.as_ref().is_none_or(|note| !note.starts_with("aborted") && !note.starts_with("uncommitted"))
    }

    /// Returns the approximate memory size of the message in bytes.
    pub(crate) fn cost(&self) -> usize {
        let properties = self.properties.iter().flat_map(|(key, value)| [key, value]);
        let texts = properties.chain(&self.key).chain(&self.key_hex).chain([
            &self.payload,
            &self.producer,
            &self.time,
        ]);
        size_of::<Self>() + texts.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }
}

/// Describes a dead letter's origin and the reason why it was dead-lettered. Returns `None` for other
/// messages.
pub fn death(properties: &BTreeMap<String, String>) -> Option<String> {
    let noted = |key| properties.get(key).map(String::as_str);
    let mut description = format!("from {}", noted(notes::REAL_TOPIC)?);
    for (before, key) in [
        (" ", notes::ORIGIN_MESSAGE_ID),
        (", subscription ", notes::REAL_SUBSCRIPTION),
        (": ", notes::REASON),
    ] {
        description.extend(noted(key).into_iter().flat_map(|text| [before, text]));
    }
    Some(description)
}

/// Returns a message's properties, excluding the dead-letter properties that [`death`] describes, and the encoded form of
/// AMQP's and OpenWire's properties.
pub fn own_properties(properties: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    let is_dead = properties.contains_key(notes::REAL_TOPIC);
    let readable =
        properties.iter().filter(|(key, _)| !["amqp.properties", "openwire.message"].contains(&key.as_str()));
    readable.filter(move |(key, _)| !is_dead || !notes::ALL.contains(&key.as_str()))
}

/// An edit request: the id of a stored message and the fields to change in its copy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Change {
    pub id: Id,
    /// The new payload, in the format in which the original is shown.
    pub payload: Option<String>,
    pub key: Option<String>,
    /// Properties to set. A value of `None` removes the property.
    #[serde(default)]
    pub properties: BTreeMap<String, Option<String>>,
}

impl Change {
    /// Returns whether the request changes nothing.
    pub fn is_none(&self) -> bool {
        self.payload.is_none() && self.key.is_none() && self.properties.is_empty()
    }
}
