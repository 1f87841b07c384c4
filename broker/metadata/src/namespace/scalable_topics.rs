//! Reads and writes the records of scalable topics. A scalable topic and a regular topic never share a name,
//! except that a migrated topic's partitions remain as segments.

use std::collections::BTreeMap;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, Value, Version, version_of_put};
use magnetar_common::topic_name::{Domain, Form, NamespaceName, TopicName, decode};

use super::error::StoreError;
use super::marks::Target;
use super::records::put;
use super::store::NamespaceStore;
use crate::scalable::Record;

/// Number of records per read. Most records have a few hundred bytes, but some have hundreds of KiB.
const PAGE_SIZE: usize = 20;

fn describe(topic: &TopicName) -> String {
    format!("scalable topic {}", topic.scalable())
}

fn decoded(key: String, value: &Value) -> Result<Record, StoreError> {
    Record::decode(&value.bytes).map_err(|error| StoreError::Corrupt { key, reason: error.to_string() })
}

/// Returns the scalable topic whose record has this metadata key.
pub fn scalable_topic_of(key: &str) -> Option<TopicName> {
    let (namespace, local) =
        key.strip_prefix(layout::SCALABLE_TOPICS)?.strip_prefix('/')?.rsplit_once('/')?;
    TopicName::of_scheme("topic", namespace.parse().ok()?, &decode(local)?).ok()
}

impl NamespaceStore {
    /// Returns the record and version of the scalable topic that `topic` names or is a segment of, even while
    /// that topic is being deleted.
    #[magnetar_common::boxed]
    pub async fn scalable(&self, topic: &TopicName) -> Result<Option<(Record, Version)>, StoreError> {
        if topic.domain() != Domain::Persistent {
            return Ok(None);
        }
        let key = layout::scalable_topic(topic);
        let Some(found) = self.records.metadata.get(&key).await? else { return Ok(None) };
        Ok(Some((decoded(key, &found)?, found.version)))
    }

    /// Returns a scalable topic's record, unless the topic is missing or being deleted.
    #[magnetar_common::boxed]
    pub async fn scalable_in_use(&self, topic: &TopicName) -> Result<Option<Record>, StoreError> {
        Ok(self.scalable(topic).await?.map(|(record, _)| record).filter(|record| !record.deleted))
    }

    /// Returns the sorted names of a namespace's scalable topics.
    #[magnetar_common::boxed]
    pub async fn scalable_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        let parent = layout::scalable_topics(namespace);
        let names = self.records.names(&parent).await?;
        let mut topics =
            Vec::from_iter(names.iter().filter_map(|name| scalable_topic_of(&format!("{parent}/{name}"))));
        topics.sort();
        Ok(topics)
    }

    /// Applies `of` to each scalable topic's record in a namespace, or in all namespaces for `None`, and
    /// collects the `Some` results. Records that cannot be decoded are logged and skipped.
    pub async fn scan_scalable<T>(
        &self,
        namespace: Option<&NamespaceName>,
        of: impl Fn(&Record) -> Option<T>,
    ) -> Result<BTreeMap<TopicName, T>, StoreError> {
        let prefix =
            format!("{}/", namespace.map_or(layout::SCALABLE_TOPICS.into(), layout::scalable_topics));
        let mut found = BTreeMap::new();
        let mut after = None::<String>;
        loop {
            let page = self.records.metadata.scan(&prefix, after.as_deref(), PAGE_SIZE).await?;
            let Some((last, _)) = page.last() else { return Ok(found) };
            after = Some(last.clone());
            for (key, value) in page {
                match (scalable_topic_of(&key), decoded(key, &value)) {
                    (topic, Ok(record)) => found.extend(topic.zip(of(&record))),
                    (_, Err(error)) => {
                        tracing::warn!(%error, "could not decode the record of a scalable topic; skipping the topic")
                    }
                }
            }
        }
    }

    /// Returns the sorted names of a namespace's scalable topics that have all of these properties.
    #[magnetar_common::boxed]
    pub async fn scalable_topics_with(
        &self,
        namespace: &NamespaceName,
        properties: &[(String, String)],
    ) -> Result<Vec<TopicName>, StoreError> {
        if properties.is_empty() {
            return self.scalable_topics(namespace).await;
        }
        let has_all = |record: &Record| {
            properties.iter().all(|(key, value)| record.properties.get(key) == Some(value)).then_some(())
        };
        Ok(self.scan_scalable(Some(namespace), has_all).await?.into_keys().collect())
    }

    /// Creates a scalable topic's record. For a migration, the same transaction deletes the partitioned
    /// topic's record.
    pub async fn create_scalable(&self, topic: &TopicName, record: &Record) -> Result<(), StoreError> {
        record.check_size()?;
        let namespace = topic.namespace();
        let regular = topic.whole();
        let metadata = &self.records.metadata;
        let key = layout::scalable_topic(topic);
        let parent = layout::namespace(namespace);
        let Some(of_namespace) = metadata.get(&parent).await? else {
            return Err(StoreError::NotFound(format!("namespace {namespace}")));
        };
        let partitioned = layout::partitioned_topic(&regular);
        let mut ops = vec![
            put(&key, record, Expect::Missing)?,
            Op::Check { key: parent.clone(), expect: Expect::Version(of_namespace.version) },
            Target::Namespace(namespace.clone()).is_unmarked(),
            Target::Topic(regular.clone()).is_unmarked(),
        ];
        let is_missing = |key| Op::Check { key, expect: Expect::Missing };
        match record.layout.partitions {
            None => ops.extend(
                [partitioned, layout::managed_ledger(&regular.managed_ledger_name())].map(is_missing),
            ),
            Some(0) => ops.push(is_missing(partitioned)),
            Some(partitions) => {
                let version = metadata.get(&partitioned).await?.map(|found| found.version);
                let now = self
                    .partitions(&regular)
                    .await?
                    .filter(|now| now.partitions == partitions && !now.deleted);
                let version =
                    now.and(version).ok_or_else(|| StoreError::Contended(format!("topic {regular}")))?;
                ops.push(Op::Delete { key: partitioned, expect: Expect::Version(version) });
            }
        }
        match metadata.transact(ops).await {
            Ok(_) => Ok(()),
            Err(MetadataError::Conflict { key: failed }) => Err(match failed {
                // "Exists" would let the caller rely on a topic that is about to disappear.
                _ if failed == key => match self.scalable_in_use(topic).await? {
                    Some(_) => StoreError::Exists(describe(topic)),
                    None => Target::Topic(topic.scalable()).being_deleted(),
                },
                _ if failed == parent => StoreError::Contended(format!("namespace {namespace}")),
                _ => match Target::of_mark_key(&failed) {
                    Some(deleted) => deleted.being_deleted(),
                    None => StoreError::Exists(format!("topic {regular}")),
                },
            }),
            Err(other) => Err(other.into()),
        }
    }

    /// Replaces a scalable topic's record if it still has this version, and returns the new version. Fails
    /// with `Contended` otherwise.
    #[magnetar_common::boxed]
    pub async fn replace_scalable(
        &self,
        topic: &TopicName,
        record: &Record,
        version: Version,
    ) -> Result<Version, StoreError> {
        let op = put(&layout::scalable_topic(topic), record, Expect::Version(version))?;
        let written =
            self.records.metadata.transact(vec![op]).await.map_err(|error| contended(topic, error))?;
        Ok(version_of_put(written.first())?)
    }

    pub async fn delete_scalable(&self, topic: &TopicName, version: Version) -> Result<(), StoreError> {
        let key = layout::scalable_topic(topic);
        self.records
            .metadata
            .delete(&key, Expect::Version(version))
            .await
            .map_err(|error| contended(topic, error))
    }

    /// Fails with `Invalid` if the name belongs to a scalable topic, so that it cannot be created or deleted
    /// as a regular topic.
    pub async fn check_regular(&self, topic: &TopicName) -> Result<(), StoreError> {
        let is_taken = topic.domain() == Domain::Persistent
            && (topic.form() != Form::Regular || self.records.exists(&layout::scalable_topic(topic)).await?);
        if is_taken {
            Err(StoreError::Invalid(format!(
                "{topic} belongs to the {}; use Pulsar's V5 client and `admin scalable-topics`, or another name",
                describe(topic)
            )))
        } else {
            Ok(())
        }
    }
}

fn contended(topic: &TopicName, error: MetadataError) -> StoreError {
    match error {
        MetadataError::Conflict { .. } => StoreError::Contended(describe(topic)),
        other => other.into(),
    }
}
