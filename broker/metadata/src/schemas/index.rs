//! Indexes each topic's schema versions, so that a request does not read and compare all of them. This module
//! does no IO.
//!
//! Versions are only appended, or removed together with all earlier ones. An index is therefore valid up to
//! its last record as long as that record is unchanged, and the registry reads only that record and later
//! ones.

use std::collections::HashMap;

use magnetar_common::metadata::Version;

/// Maximum number of fingerprints in all indexes, at about 30 bytes each. All indexes are dropped when it is reached.
const WEIGHT_MAX: usize = 1 << 18;

/// The fixed weight of an index, in fingerprints. An index also weighs one for each fingerprint that it holds
/// and for each 32 bytes of its key.
const INDEX_WEIGHT: usize = 8;

/// The identity of one write of a schema record. A topic that is deleted and recreated has different
/// revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Anchor {
    pub(super) version: u64,
    pub(super) revision: Version,
}

/// The data that an index keeps about one schema record.
pub(super) struct Summary {
    pub(super) anchor: Anchor,
    pub(super) is_deletion: bool,
    /// Whether the schema is anything other than the raw bytes schema.
    pub(super) is_typed: bool,
    pub(super) fingerprints: [Option<u64>; 2],
}

/// The result of an index lookup. Versions before the last schema deletion are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Versions {
    /// The version number of the next schema record.
    pub(super) next: u64,
    pub(super) latest: Option<u64>,
    pub(super) latest_typed: Option<u64>,
    /// The oldest version with one of the fingerprints that were looked up.
    pub(super) candidate: Option<u64>,
}

struct Index {
    anchor: Anchor,
    versions: Versions,
    by_fingerprint: HashMap<u64, u64>,
}

/// The indexes, by the metadata key of their topic's schemas.
#[derive(Default)]
pub(super) struct Indexes {
    by_topic: HashMap<String, Index>,
    /// The weight that was added since the indexes were last dropped.
    weight: usize,
}

impl Indexes {
    pub(super) fn anchor(&self, topic: &str) -> Option<Anchor> {
        self.by_topic.get(topic).map(|index| index.anchor)
    }

    pub(super) fn remove(&mut self, topic: &str) {
        self.by_topic.remove(topic);
    }

    /// Adds the schema record that follows the last indexed record of the topic.
    pub(super) fn push(&mut self, topic: &str, record: &Summary) {
        if self.weight >= WEIGHT_MAX {
            self.by_topic.retain(|key, _| key == topic);
            self.weight = self.by_topic.values().map(|index| index.by_fingerprint.len()).sum();
        }
        let index = self.by_topic.entry(topic.to_owned()).or_insert_with(|| {
            self.weight += INDEX_WEIGHT + topic.len() / 32;
            Index { anchor: record.anchor, versions: Versions::default(), by_fingerprint: HashMap::new() }
        });
        let version = record.anchor.version;
        index.anchor = record.anchor;
        if record.is_deletion {
            index.versions = Versions::default();
            index.by_fingerprint = HashMap::new();
        } else {
            index.versions.latest = Some(version);
            if record.is_typed {
                index.versions.latest_typed = Some(version);
            }
            for fingerprint in record.fingerprints.into_iter().flatten() {
                index.by_fingerprint.entry(fingerprint).or_insert(version);
                self.weight += 1;
            }
        }
        index.versions.next = version + 1;
    }

    pub(super) fn look_up(&self, topic: &str, fingerprints: [Option<u64>; 2]) -> Versions {
        let Some(index) = self.by_topic.get(topic) else { return Versions::default() };
        let candidate = fingerprints.iter().flatten().find_map(|one| index.by_fingerprint.get(one).copied());
        Versions { candidate, ..index.versions }
    }
}
