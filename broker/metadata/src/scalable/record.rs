//! Defines a scalable topic's record in the metadata store. Its JSON format is described in
//! docs/protocols/scalable-topics.md.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::{DecodeError, RecordTooLarge};
use super::layout::{Change, Layout};

/// The record's format version. A release that changes the meaning of a field increments it, and older
/// releases then refuse to serve the topic.
const FORMAT: u32 = 1;

/// Maximum combined size of a topic's properties and subscriptions in its record.
pub(super) const TEXT_BYTES_MAX: usize = 256 << 10;

pub type Properties = BTreeMap<String, String>;

/// A topic's subscriptions by name, each with the properties that it is created with.
pub type Subscriptions = BTreeMap<String, Properties>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    format: u32,
    /// The creation time in ms since the Unix epoch, which distinguishes the topic from earlier topics of the
    /// same name.
    pub created_ms: u64,
    pub layout: Layout,
    /// The topic's subscriptions. Every segment has a cursor for each, and a new segment gets its cursors
    /// before it accepts a message.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subscriptions: Subscriptions,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: Properties,
    /// The change in progress. Its parents may already be sealed, so it must be finished before any other
    /// operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Change>,
    /// The segment topics that still have to be deleted: segments removed from the layout, and children of a
    /// change that never became pending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<String>,
    /// Whether the topic is being deleted. If so, no client may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

impl Record {
    pub fn new(layout: Layout, properties: Properties, now_ms: u64) -> Self {
        Record {
            format: FORMAT,
            created_ms: now_ms,
            layout,
            subscriptions: Subscriptions::new(),
            properties,
            pending: None,
            leftovers: Vec::new(),
            deleted: false,
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let Head { format } = serde_json::from_slice(bytes)?;
        if format != FORMAT {
            return Err(DecodeError::UnsupportedFormat(format));
        }
        let record: Record = serde_json::from_slice(bytes)?;
        record.layout.check()?;
        Ok(record)
    }

    /// Checks that the topic's properties and subscriptions fit within `TEXT_BYTES_MAX`.
    pub fn check_size(&self) -> Result<(), RecordTooLarge> {
        let text = serde_json::to_vec(&(&self.subscriptions, &self.properties)).unwrap_or_default();
        if text.len() <= TEXT_BYTES_MAX { Ok(()) } else { Err(RecordTooLarge) }
    }

    /// Returns whether the topic has a single segment and no operation in progress, so that its controller
    /// has nothing to do.
    pub fn is_settled(&self) -> bool {
        self.layout.segments.len() == 1 && !self.has_operation_in_progress()
    }

    /// Returns whether a split, a merge or a deletion has started and not finished.
    pub fn has_operation_in_progress(&self) -> bool {
        self.pending.is_some() || !self.leftovers.is_empty() || self.deleted
    }
}
