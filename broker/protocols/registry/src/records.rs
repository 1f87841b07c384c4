//! Defines the stored form of a registry. No IO.
//!
//! A schema's record lists the versions that use it, each under a random token. A version is linked before its subject has it,
//! and unlinked after its subject has lost it. No version can therefore lose its schema, whatever other brokers do meanwhile.
//! Each new user rewrites that list, so a schema with many of them is marked as shared instead, and is never deleted.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_metadata::records::{Record, RecordType};
use magnetar_broker_topic::accounts::Limit;
use serde::{Deserialize, Serialize};

/// The memory of a record, and of each item of its lists, besides their texts.
const RECORD_BYTES: usize = 512;
const ITEM_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Format {
    #[default]
    Avro,
    Json,
    Protobuf,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Level {
    None,
    #[default]
    Backward,
    BackwardTransitive,
    Forward,
    ForwardTransitive,
    Full,
    FullTransitive,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Mode {
    #[default]
    ReadWrite,
    ReadOnly,
    /// The whole registry is read-only, whatever the modes of its subjects are.
    #[serde(rename = "READONLY_OVERRIDE")]
    ReadOnlyOverride,
    /// Clients give each schema its id and version, and compatibility is not checked.
    Import,
}

/// Another subject's version that a schema uses under a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(crate) name: String,
    pub(crate) subject: String,
    pub(crate) version: i32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(crate) kind: Format,
    pub(crate) text: String,
    pub(crate) references: Vec<Reference>,
}

/// The record of a schema, whose name is its id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Schema {
    pub(crate) id: u32,
    pub(crate) definition: Definition,
    /// A hash that equivalent definitions share.
    pub(crate) fingerprint: String,
    /// The subjects of the versions that use the schema, by the versions' tokens.
    pub(crate) users: BTreeMap<String, String>,
    /// Whether the users are not listed. They are then found among the subjects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_shared: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) number: i32,
    pub(crate) id: u32,
    pub(crate) token: String,
    /// Whether the version is soft-deleted. Its id still resolves.
    pub(crate) is_deleted: bool,
}

/// The settings of a subject or of a whole registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) level: Option<Level>,
    pub(crate) mode: Option<Mode>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) name: String,
    /// The versions in the order of their numbers.
    pub(crate) versions: Vec<Version>,
    pub(crate) settings: Settings,
}

/// The record of which a registry has one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Root {
    /// The highest id that was ever used. Stored records may carry any of them, so none is used again.
    pub(crate) last_id: u32,
    pub(crate) settings: Settings,
}

/// The terms by which records are found.
pub(crate) mod terms {
    use magnetar_common::topic_name::encode;

    /// Finds a schema, and the subjects that have it. These terms sort like their ids.
    pub(crate) fn id(id: u32) -> String {
        format!("id {id:010}")
    }

    pub(crate) fn fingerprint(fingerprint: &str) -> String {
        format!("fingerprint {}", encode(fingerprint))
    }

    /// Finds the schemas that refer to a version.
    pub(crate) fn reference(subject: &str, version: i32) -> String {
        format!("reference {version} {}", encode(subject))
    }
}

impl Definition {
    pub(crate) fn sorted_references(&self) -> BTreeSet<&Reference> {
        self.references.iter().collect()
    }
}

impl Subject {
    pub(crate) fn visible(&self, includes_deleted: bool) -> impl DoubleEndedIterator<Item = &Version> {
        self.versions.iter().filter(move |version| includes_deleted || !version.is_deleted)
    }
}

impl Record for Schema {
    const KIND: &str = "registry-schemas";
    const FORMAT: &str = "registry-schema-1";
    const BYTES_MAX: usize = 1 << 20;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        let references =
            self.definition.references.iter().flat_map(|reference| [&reference.name, &reference.subject]);
        let items: usize = references.chain(self.users.values()).map(|text| ITEM_BYTES + text.len()).sum();
        3 * RECORD_BYTES + self.definition.text.len() + 2 * items
    }

    fn terms(&self) -> Vec<String> {
        let references =
            self.definition.references.iter().map(|used| terms::reference(&used.subject, used.version));
        references.chain([terms::id(self.id), terms::fingerprint(&self.fingerprint)]).collect()
    }
}

impl Record for Subject {
    const KIND: &str = "registry-subjects";
    const FORMAT: &str = "registry-subject-1";
    const BYTES_MAX: usize = 256 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        RECORD_BYTES + self.name.len() + (2 * ITEM_BYTES + self.name.len()) * self.versions.len()
    }

    fn terms(&self) -> Vec<String> {
        self.versions.iter().map(|version| terms::id(version.id)).collect()
    }
}

impl Record for Root {
    const KIND: &str = "registry-settings";
    const FORMAT: &str = "registry-settings-1";
    const BYTES_MAX: usize = 4 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        RECORD_BYTES
    }
}

pub fn record_types() -> [RecordType; 3] {
    [RecordType::of::<Schema>(), RecordType::of::<Subject>(), RecordType::of::<Root>()]
}
