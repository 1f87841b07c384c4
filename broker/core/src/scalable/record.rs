//! What the metadata store holds of a scalable topic: JSON, described in docs/scalable-topics.md.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::layout::{Change, Layout};

/// A release that changes what a field means counts it up. An older one then leaves the topic alone.
const FORMAT: u32 = 1;

/// Of properties and of the names of subscriptions together.
const TEXT_BYTES_MAX: usize = 256 << 10;

pub type Properties = BTreeMap<String, String>;

/// By name, with the properties that they are created with.
pub(crate) type Subscriptions = BTreeMap<String, Properties>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    format: u32,
    /// Tells it from an earlier topic of its name.
    pub(crate) created_ms: u64,
    pub layout: Layout,
    /// Every segment has a cursor for each. A child gets them before it takes a message.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subscriptions: Subscriptions,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: Properties,
    /// Its parents may be sealed already: it must be finished before anything else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pending: Option<Change>,
    /// Topics to delete: segments that have left the layout, and children of a change that did not become pending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) leftovers: Vec<String>,
    /// Its deletion has begun: no client may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) deleted: bool,
}

impl Record {
    pub(crate) fn new(layout: Layout, properties: Properties, now_ms: u64) -> Self {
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

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let Head { format } = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if format != FORMAT {
            return Err(format!("it has format {format}; serve it with the newer release that wrote it"));
        }
        let record: Record = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        record.layout.check().map(|()| record)
    }

    /// Whether what users have put into it is within its bound.
    pub(crate) fn check_size(&self) -> Result<(), String> {
        let text = serde_json::to_vec(&(&self.subscriptions, &self.properties)).unwrap_or_default();
        match text.len() <= TEXT_BYTES_MAX {
            true => Ok(()),
            false => Err(format!(
                "a scalable topic's properties and the names of its subscriptions have {} KiB at most; delete some",
                TEXT_BYTES_MAX >> 10
            )),
        }
    }

    /// One active segment and nothing under way: its controller has nothing to do.
    pub(crate) fn is_settled(&self) -> bool {
        self.layout.segments.len() == 1
            && self.pending.is_none()
            && self.leftovers.is_empty()
            && !self.deleted
    }
}
