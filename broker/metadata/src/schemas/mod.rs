//! Stores the versioned schemas of topics.
//!
//! Each version is one record at `/magnetar/schemas/<tenant>/<namespace>/<topic>/<version>`, and all
//! partitions of a topic share the records. Versions start at 0 and have no gaps. A deletion also consumes a
//! version, because stored messages refer to earlier versions, whose numbers must never be reused for another
//! schema.

mod index;
#[cfg(test)]
mod read_tests;
mod usage;

use std::hash::RandomState;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::schemas;
use magnetar_broker_message::schemas::Strategy;
use magnetar_broker_topic::accounts::Accounts;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_common::topic_name::{TopicName, encode};
use magnetar_proto_pulsar::api;
use parking_lot::Mutex;
use prost::Message;

use self::index::{Anchor, Indexes, Summary, Versions};
use self::usage::SchemaUsage;
use crate::namespace::{Growth, NamespaceStore, SCHEMAS, StoreError, is_missing, persistent_name};

/// Maximum number of schema versions per topic. It stops a client that keeps generating new schemas.
const VERSIONS_MAX: usize = 10_000;

/// Maximum number of compare-and-set attempts to append a version.
const ADD_ATTEMPTS: usize = 16;

/// Number of records per read while an index is updated.
const PAGE_SIZE: usize = 64;

/// Maximum number of reads to bring an index up to date: enough to build the largest one twice.
const READS_MAX: usize = 2 * VERSIONS_MAX.div_ceil(PAGE_SIZE - 1);

/// One stored version of a topic's schema.
#[derive(Clone, PartialEq, Message)]
pub struct SchemaRecord {
    #[prost(message, required, tag = "1")]
    pub schema: api::Schema,
    /// The time at which the version was added, in ms since the Unix epoch.
    #[prost(uint64, tag = "2")]
    pub timestamp_ms: u64,
    /// Whether this record is a deletion marker instead of a schema. Earlier versions can then be fetched
    /// only by their numbers.
    #[prost(bool, tag = "3")]
    deleted: bool,
}

type VersionedSchema = (u64, SchemaRecord);

/// Encodes a schema version for clients, as 8 big-endian bytes.
pub fn version_bytes(version: u64) -> Bytes {
    Bytes::copy_from_slice(&version.to_be_bytes())
}

/// The registry of all topics' schemas. Cheap to clone.
#[derive(Clone)]
pub struct SchemaRegistry {
    metadata: SharedMetadata,
    clock: SharedClock,
    indexes: Arc<Mutex<Indexes>>,
    /// The hasher for schema fingerprints. Its random key prevents clients from constructing collisions.
    hasher: RandomState,
    /// The store whose topic limits apply to schemas that have no topic.
    limits: Option<NamespaceStore>,
    usage: Option<Arc<SchemaUsage>>,
}

impl SchemaRegistry {
    pub fn new(metadata: SharedMetadata, clock: SharedClock) -> Self {
        SchemaRegistry {
            metadata,
            clock,
            indexes: Arc::default(),
            hasher: RandomState::new(),
            limits: None,
            usage: None,
        }
    }

    /// Enables topic limits: schemas under a name that has no persistent topic then count as one topic of
    /// their namespace. The size of each tenant's schemas is limited too.
    pub fn with_limits(self, store: NamespaceStore, accounts: Accounts) -> Self {
        SchemaRegistry { limits: Some(store), usage: Some(Arc::new(SchemaUsage::new(accounts))), ..self }
    }

    /// Returns every schema version since the last deletion, oldest first.
    #[magnetar_common::boxed]
    pub async fn all(&self, topic: &TopicName) -> Result<Vec<VersionedSchema>, StoreError> {
        let prefix = format!("{}/", schemas_key(topic));
        let records = self.metadata.scan(&prefix, None, VERSIONS_MAX).await?.into_iter();
        let mut all: Vec<_> =
            records.map(|(key, value)| decode(key, value.bytes)).collect::<Result<_, StoreError>>()?;

        if let Some(deleted) = all.iter().rposition(|(_, record)| record.deleted) {
            all.drain(..=deleted);
        }
        Ok(all)
    }

    /// Returns the topic's newest schema. A raw bytes schema is returned only if the topic has no other.
    #[magnetar_common::boxed]
    pub async fn latest(&self, topic: &TopicName) -> Result<Option<VersionedSchema>, StoreError> {
        let view = self.view(topic, None).await?;
        self.record(topic, &view, view.versions.latest_typed.or(view.versions.latest)).await
    }

    /// Returns the version that is equivalent to this schema, among the versions since the last deletion.
    #[magnetar_common::boxed]
    pub async fn find(&self, topic: &TopicName, schema: &api::Schema) -> Result<Option<u64>, StoreError> {
        let view = self.view(topic, Some(schema)).await?;
        self.confirm(topic, &view, schema).await
    }

    #[magnetar_common::boxed]
    pub async fn version(&self, topic: &TopicName, version: u64) -> Result<Option<SchemaRecord>, StoreError> {
        let key = key(topic, version);
        match self.metadata.get(&key).await? {
            Some(value) => Ok(Some(decode(key, value.bytes)?.1).filter(|record| !record.deleted)),
            None => Ok(None),
        }
    }

    /// Returns the version of an equivalent schema, or adds a new version if the schema is valid and
    /// compatible under `strategy`. A new version is stored only if no other was added since the
    /// compatibility check.
    #[magnetar_common::boxed]
    pub async fn add(
        &self,
        topic: &TopicName,
        schema: &api::Schema,
        strategy: Strategy,
    ) -> Result<u64, StoreError> {
        for _ in 0..ADD_ATTEMPTS {
            let view = self.view(topic, Some(schema)).await?;
            if let Some(version) = self.confirm(topic, &view, schema).await? {
                return Ok(version);
            }
            check_new(strategy, &self.compared(topic, &view, strategy).await?, schema)?;
            let next = view.versions.next;
            if let Some(store) = &self.limits {
                store.check_space(topic.namespace().tenant(), Growth::OfExistingTopic)?;
                if next == 0 {
                    store.check_topic_limit_for_name(topic).await?;
                }
            }
            let record =
                SchemaRecord { schema: schema.clone(), timestamp_ms: self.clock.unix_ms(), deleted: false };
            if let Some(usage) = &self.usage {
                let bytes = key(topic, next).len() + record.encoded_len();
                usage.add(&self.metadata, &self.clock, topic.namespace().tenant(), bytes).await?;
            }
            if self.append(topic, next, record).await? {
                return Ok(next);
            }
        }
        Err(contended(topic))
    }

    /// Stores a record as version `next`. Returns `false` if another writer has taken that version.
    async fn append(&self, topic: &TopicName, next: u64, record: SchemaRecord) -> Result<bool, StoreError> {
        if usize::try_from(next).is_ok_and(|next| next >= VERSIONS_MAX) {
            return Err(StoreError::Invalid(format!(
                "topic {topic} has reached the limit of {VERSIONS_MAX} schema versions; use a new topic"
            )));
        }
        let value = Bytes::from(record.encode_to_vec());
        match self.metadata.put(&key(topic, next), value, Expect::Missing).await {
            Ok(_) => Ok(true),
            Err(MetadataError::Conflict { .. }) => Ok(false),
            Err(other) => Err(other.into()),
        }
    }

    /// Checks whether the schema could be added, without adding it.
    #[magnetar_common::boxed]
    pub async fn check(
        &self,
        topic: &TopicName,
        schema: &api::Schema,
        strategy: Strategy,
    ) -> Result<(), StoreError> {
        let view = self.view(topic, Some(schema)).await?;
        match self.confirm(topic, &view, schema).await? {
            Some(_) => Ok(()),
            None => check_new(strategy, &self.compared(topic, &view, strategy).await?, schema),
        }
    }

    /// Checks whether a consumer may subscribe with this schema. If the topic has no schema and `add` is
    /// true, the schema is registered as its first.
    #[magnetar_common::boxed]
    pub async fn check_consumer(
        &self,
        topic: &TopicName,
        schema: &api::Schema,
        strategy: Strategy,
        add: bool,
    ) -> Result<(), StoreError> {
        let view = self.view(topic, Some(schema)).await?;
        if add && view.versions.latest_typed.is_none() {
            return self.add(topic, schema, strategy).await.map(drop);
        }
        if self.confirm(topic, &view, schema).await?.is_some() {
            return Ok(());
        }
        let known = self.compared(topic, &view, strategy).await?;
        Ok(schemas::check_consumer(strategy, &numbered(&known), schema)?)
    }

    /// Deletes the topic's schema by appending a deletion marker, and returns the marker's version. Earlier
    /// versions stay available for stored messages unless `with_versions` is true.
    #[magnetar_common::boxed]
    pub async fn delete(&self, topic: &TopicName, with_versions: bool) -> Result<u64, StoreError> {
        for _ in 0..ADD_ATTEMPTS {
            let next = self.view(topic, None).await?.versions.next;
            let record =
                SchemaRecord { timestamp_ms: self.clock.unix_ms(), deleted: true, ..Default::default() };
            if self.append(topic, next, record).await? {
                if with_versions {
                    self.remove(topic, next).await?;
                    self.release_name(topic, next).await?;
                }
                return Ok(next);
            }
        }
        Err(contended(topic))
    }

    /// Returns whether any version is stored, even one that has been deleted.
    #[magnetar_common::boxed]
    pub async fn has_records(&self, topic: &TopicName) -> Result<bool, StoreError> {
        Ok(!self.metadata.scan(&format!("{}/", schemas_key(topic)), None, 1).await?.is_empty())
    }

    /// Removes a deletion marker unless a persistent topic has this name, so that the name stops counting
    /// against the topic limit.
    async fn release_name(&self, topic: &TopicName, deletion: u64) -> Result<(), StoreError> {
        let Some(store) = &self.limits else { return Ok(()) };
        if store.has_persistent_topic(topic).await? {
            return Ok(());
        }
        // Stored messages refer to schema versions, so the marker must stay if a topic is created in the
        // meantime.
        let mut ops = Vec::from(is_missing(&persistent_name(topic)));
        ops.push(Op::Delete { key: key(topic, deletion), expect: Expect::Any });
        match self.metadata.transact(ops).await {
            Ok(_) | Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(()),
            Err(other) => Err(other.into()),
        }
    }

    /// Removes all schema versions of a deleted topic, whose messages cannot refer to them any more.
    #[magnetar_common::boxed]
    pub async fn forget(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.remove(topic, u64::MAX).await
    }

    /// Removes the records of all versions before `end`.
    async fn remove(&self, topic: &TopicName, end: u64) -> Result<(), StoreError> {
        let prefix = format!("{}/", schemas_key(topic));
        let end = key(topic, end);
        let records = self.metadata.scan(&prefix, None, VERSIONS_MAX).await?.into_iter();
        for key in records.map(|(key, _)| key).take_while(|key| *key < end) {
            match self.metadata.delete(&key, Expect::Any).await {
                Ok(()) | Err(MetadataError::NotFound { .. }) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Ok(())
    }
}

/// A snapshot of a topic's schema versions during one request.
struct View {
    versions: Versions,
    /// The last record, which every request reads.
    last: Option<VersionedSchema>,
}

impl SchemaRegistry {
    /// Brings the topic's index up to date, and looks the schema up in it.
    async fn view(&self, topic: &TopicName, wanted: Option<&api::Schema>) -> Result<View, StoreError> {
        let fingerprints =
            wanted.map(|schema| schemas::fingerprints(&self.hasher, schema)).unwrap_or_default();
        let prefix = format!("{}/", schemas_key(topic));
        for _ in 0..READS_MAX {
            let anchor = self.indexes.lock().anchor(&prefix);
            let after =
                anchor.and_then(|anchor| anchor.version.checked_sub(1)).map(|version| key(topic, version));
            let page = self.metadata.scan(&prefix, after.as_deref(), PAGE_SIZE).await?;
            let is_last_page = page.len() < PAGE_SIZE;
            let mut is_anchor_intact = anchor.is_none();
            let mut added = Vec::new();
            let mut last = None;
            for (key, value) in page {
                let (version, record) = decode(key, value.bytes)?;
                let read = Anchor { version, revision: value.version };
                if anchor == Some(read) {
                    is_anchor_intact = true;
                } else if is_anchor_intact {
                    added.push(self.summary(read, &record));
                }
                last = Some((version, record));
            }
            let mut indexes = self.indexes.lock();
            if indexes.anchor(&prefix) != anchor {
                // Another request has changed the index meanwhile.
                continue;
            }
            if !is_anchor_intact {
                indexes.remove(&prefix);
                continue;
            }
            for record in &added {
                indexes.push(&prefix, record);
            }
            if is_last_page {
                return Ok(View { versions: indexes.look_up(&prefix, fingerprints), last });
            }
        }
        Err(contended(topic))
    }

    fn summary(&self, anchor: Anchor, record: &SchemaRecord) -> Summary {
        Summary {
            anchor,
            is_deletion: record.deleted,
            is_typed: !schemas::is_of_bytes(&record.schema),
            fingerprints: schemas::fingerprints(&self.hasher, &record.schema),
        }
    }

    /// Reads a version that the view refers to. Fails with `Contended` if that version has since been
    /// removed.
    async fn record(
        &self,
        topic: &TopicName,
        view: &View,
        version: Option<u64>,
    ) -> Result<Option<VersionedSchema>, StoreError> {
        let Some(version) = version else { return Ok(None) };
        if let Some(last) = view.last.as_ref().filter(|(last, _)| *last == version) {
            return Ok(Some(last.clone()));
        }
        let Some(record) = self.version(topic, version).await? else {
            self.indexes.lock().remove(&format!("{}/", schemas_key(topic)));
            return Err(contended(topic));
        };
        Ok(Some((version, record)))
    }

    /// Returns the view's candidate version if its stored schema is equivalent to `schema`.
    async fn confirm(
        &self,
        topic: &TopicName,
        view: &View,
        schema: &api::Schema,
    ) -> Result<Option<u64>, StoreError> {
        Ok(version_of(self.record(topic, view, view.versions.candidate).await?.as_slice(), schema))
    }

    /// Reads the versions with which the strategy compares a schema.
    async fn compared(
        &self,
        topic: &TopicName,
        view: &View,
        strategy: Strategy,
    ) -> Result<Vec<VersionedSchema>, StoreError> {
        if strategy.is_transitive() {
            return self.all(topic).await;
        }
        Ok(Vec::from_iter(self.record(topic, view, view.versions.latest_typed).await?))
    }
}

fn contended(topic: &TopicName) -> StoreError {
    StoreError::Contended(format!("the schema of topic {topic}"))
}

/// Returns the version among `known` that is equivalent to `schema`.
pub fn version_of(known: &[VersionedSchema], schema: &api::Schema) -> Option<u64> {
    schemas::version_of(known.iter().map(|(version, record)| (*version, &record.schema)), schema)
}

fn check_new(strategy: Strategy, known: &[VersionedSchema], schema: &api::Schema) -> Result<(), StoreError> {
    schemas::validate(schema)?;
    Ok(schemas::check(strategy, &numbered(known), schema)?)
}

fn numbered(known: &[VersionedSchema]) -> Vec<(u64, &api::Schema)> {
    known.iter().map(|(version, record)| (*version, &record.schema)).collect()
}

pub fn schemas_key(topic: &TopicName) -> String {
    let base = topic.whole();
    format!("{SCHEMAS}/{}/{}", base.namespace(), encode(base.local()))
}

/// Returns the metadata key of a schema version. The number is zero-padded so that keys sort in version
/// order.
fn key(topic: &TopicName, version: u64) -> String {
    format!("{}/{version:020}", schemas_key(topic))
}

fn decode(key: String, bytes: Bytes) -> Result<VersionedSchema, StoreError> {
    let version = key.rsplit('/').next().and_then(|text| text.parse().ok());
    match (version, SchemaRecord::decode(bytes)) {
        (Some(version), Ok(record)) => Ok((version, record)),
        (None, _) => {
            Err(StoreError::Corrupt { key, reason: "the key does not end in a version number".into() })
        }
        (_, Err(error)) => Err(StoreError::Corrupt { key, reason: error.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_common::clock::ManualClock;
    use magnetar_common::metadata::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn an_invalid_schema_is_refused_unless_an_earlier_release_has_stored_it() {
        let registry = SchemaRegistry::new(Arc::new(MemoryStore::new()), ManualClock::new());
        let topic: TopicName = "persistent://public/default/t".parse().expect("a name");
        let schema = api::Schema {
            schema_data: "{".into(),
            r#type: api::schema::Type::Avro.into(),
            ..Default::default()
        };
        let strategy = Strategy::AlwaysCompatible;
        let is_invalid = |error| matches!(error, StoreError::Schema(reason) if reason.is_invalid());
        assert!(registry.add(&topic, &schema, strategy).await.is_err_and(is_invalid));
        assert!(registry.check_consumer(&topic, &schema, strategy, true).await.is_err_and(is_invalid));

        let record = SchemaRecord { schema: schema.clone(), ..Default::default() };
        assert!(registry.append(&topic, 0, record).await.expect("a write"));
        assert_eq!(registry.add(&topic, &schema, strategy).await.expect("its version"), 0);
        registry.check_consumer(&topic, &schema, strategy, true).await.expect("a known schema");
    }
}
