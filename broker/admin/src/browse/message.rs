//! What the REST tells of messages, and what it takes to change one.

use std::collections::BTreeMap;

use magnetar_broker_message::schemas::Format;
use magnetar_broker_topic::dead_letter_notes as notes;
use serde::{Deserialize, Serialize};

use super::Id;

/// One line of `GET …/messages`. The last one is `End` or `Error`; without it the answer was cut off.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    Message(Message),
    /// About twice a second.
    Progress(Progress),
    End(Progress),
    Error(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Messages looked at.
    pub searched: u64,
    /// About how many entries are still to come.
    pub entries_left: u64,
    /// At the end: given as `from`, these go on where this search stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<Id>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Message {
    pub id: Id,
    /// When it was published, by its producer's clock. In UTC, so that the texts sort by time.
    pub time: String,
    pub key: Option<String>,
    pub properties: BTreeMap<String, String>,
    pub producer: String,
    /// Bytes of the payload, uncompressed.
    pub size: usize,
    pub format: Format,
    pub payload: String,
    /// Why `payload` is not the whole message: cut, encrypted, a chunk, damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl Message {
    /// Of a dead letter: where it comes from, and why.
    pub fn death(&self) -> Option<String> {
        let noted = |key| self.properties.get(key).map(String::as_str);
        let mut told = format!("from {}", noted(notes::REAL_TOPIC)?);
        for (before, key) in [
            (" ", notes::ORIGIN_MESSAGE_ID),
            (", subscription ", notes::REAL_SUBSCRIPTION),
            (": ", notes::REASON),
        ] {
            told.extend(noted(key).into_iter().flat_map(|text| [before, text]));
        }
        Some(told)
    }

    /// Without those that [`Self::death`] tells.
    pub fn own_properties(&self) -> impl Iterator<Item = (&String, &String)> {
        let is_dead = self.properties.contains_key(notes::REAL_TOPIC);
        self.properties.iter().filter(move |(key, _)| !is_dead || !notes::ALL.contains(&key.as_str()))
    }

    /// Bytes of memory, about.
    pub(crate) fn cost(&self) -> usize {
        let properties = self.properties.iter().flat_map(|(key, value)| [key, value]);
        let texts = properties.chain(&self.key).chain([&self.payload, &self.producer, &self.time]);
        size_of::<Self>() + texts.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }
}

/// A message, and what differs in its copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    pub id: Id,
    /// In the format that the original is shown in.
    pub payload: Option<String>,
    pub key: Option<String>,
    /// `None` removes one.
    #[serde(default)]
    pub properties: BTreeMap<String, Option<String>>,
}

impl Change {
    /// Nothing differs.
    pub fn is_none(&self) -> bool {
        self.payload.is_none() && self.key.is_none() && self.properties.is_empty()
    }
}
