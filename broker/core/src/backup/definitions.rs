//! Reads and writes definitions: everything that operators and clients have set up, without messages and positions.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_log::cursor::CursorStore;
use magnetar_broker_log::managed_ledger::{Restored, StoredLedgers, TopicImage};
use magnetar_broker_log::offload::{Store, Tier};
use magnetar_broker_topic::{check_subscription_name, is_internal_cursor, is_reserved_property};
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::{Domain, Form, NamespaceName, TopicName};
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::job::{BackupError, CONCURRENCY, log_env};
use crate::namespace::{
    BY_CLUSTER, PartitionedTopicMetadata, Policies, SCHEMAS, SYSTEM_TENANT, SchemaRecord, TOPIC_POLICIES,
    Target, TenantInfo,
};
use crate::service::BrokerService;

const FORMAT: u32 = 1;

/// The keys under which records are stored as `<tenant>/<namespace>/…`, in the order in which they are written. A topic
/// appears only after its policies and schemas.
const OF_NAMESPACES: [&str; 4] =
    [TOPIC_POLICIES, SCHEMAS, layout::PARTITIONED_TOPICS, layout::SCALABLE_TOPICS];

const PAGE_SIZE: usize = 200;

type Properties = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definitions {
    format: u32,
    /// The name of the cluster that the records refer to.
    cluster: String,
    /// The metadata records by their keys. A schema is a Base64 string, and all others are JSON objects.
    #[serde(default)]
    pub(super) records: BTreeMap<String, Value>,
    /// The stored topics by their names. A backup has images instead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    topics: BTreeMap<String, TopicDefinition>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TopicDefinition {
    properties: Properties,
    subscriptions: BTreeMap<String, Properties>,
}

/// The result of an import. Records and topics count alike.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Imported {
    pub created: u64,
    pub existing: u64,
}

/// The treatment of records that exist already.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Keep,
    /// The records of namespaces and of their topics are replaced. The caller has checked that they store no topic.
    ReplaceNamespaces,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Cluster,
    Tenant,
    Namespace,
    /// A record below one of [`OF_NAMESPACES`], with the index of that key.
    OfNamespace(usize),
}

fn below<'a>(key: &'a str, parent: &str) -> Option<&'a str> {
    key.strip_prefix(parent)?.strip_prefix('/')
}

/// Returns the kind of a definition's key and its namespace, or `None` for any other key.
fn classify(key: &str) -> Option<(Kind, Option<NamespaceName>)> {
    if key == layout::DYNAMIC_CONFIGURATION || below(key, layout::RESOURCE_GROUPS).is_some() {
        return Some((Kind::Cluster, None));
    }
    let (kind, rest) = match below(key, layout::POLICIES) {
        Some(rest) => (Kind::Namespace, rest),
        None => (0..)
            .zip(OF_NAMESPACES)
            .find_map(|(at, parent)| Some((Kind::OfNamespace(at), below(key, parent)?)))?,
    };
    let mut parts = rest.splitn(3, '/');
    match (kind, parts.next().filter(|tenant| *tenant != SYSTEM_TENANT)?, parts.next(), parts.next()) {
        (Kind::Namespace, tenant, None, _) => {
            NamespaceName::new(tenant, "any").ok().map(|_| (Kind::Tenant, None))
        }
        (Kind::Namespace, tenant, Some(local), None)
        | (Kind::OfNamespace(_), tenant, Some(local), Some(_)) => {
            Some((kind, Some(NamespaceName::new(tenant, local).ok()?)))
        }
        _ => None,
    }
}

pub(super) fn namespace_of_key(key: &str) -> Option<NamespaceName> {
    classify(key)?.1
}

/// Returns `only`, or else all namespaces of users.
pub(super) async fn namespaces(
    service: &BrokerService,
    only: Option<&NamespaceName>,
) -> Result<Vec<NamespaceName>, BackupError> {
    let mut records = BTreeMap::new();
    match only {
        Some(only) => add_record(service, layout::namespace(only), &mut records).await?,
        None => add_records(service, layout::POLICIES, &mut records).await?,
    }
    let found = Vec::from_iter(records.keys().filter_map(|key| namespace_of_key(key)));
    match only {
        Some(only) if found.is_empty() => {
            Err(BackupError::Refused(format!("{only} is not a namespace of a tenant")))
        }
        _ => Ok(found),
    }
}

async fn add_record(
    service: &BrokerService,
    key: String,
    records: &mut BTreeMap<String, Value>,
) -> Result<(), BackupError> {
    match service.metadata.get(&key).await? {
        Some(found) => insert(key, &found.bytes, records),
        None => Ok(()),
    }
}

async fn add_records(
    service: &BrokerService,
    parent: &str,
    records: &mut BTreeMap<String, Value>,
) -> Result<(), BackupError> {
    let (prefix, mut last) = (format!("{parent}/"), None);
    loop {
        let page = service.metadata.scan(&prefix, last.as_deref(), PAGE_SIZE).await?;
        let Some((key, _)) = page.last() else { return Ok(()) };
        last = Some(key.clone());
        page.into_iter().try_for_each(|(key, value)| insert(key, &value.bytes, records))?;
    }
}

/// Adds a record, unless it is the brokers' own or is being deleted.
fn insert(key: String, bytes: &[u8], records: &mut BTreeMap<String, Value>) -> Result<(), BackupError> {
    if classify(&key).is_none() || bytes.is_empty() {
        return Ok(());
    }
    let value = match below(&key, SCHEMAS) {
        Some(_) => BASE64_STANDARD.encode(bytes).into(),
        None => serde_json::from_slice::<Value>(bytes)
            .map_err(|error| BackupError::Refused(error.to_string()).about(&key))?,
    };
    if value["deleted"] != true {
        records.insert(key, value);
    }
    Ok(())
}

impl Definitions {
    /// Reads the records of one namespace with its tenant, or of the whole cluster.
    pub(super) async fn read(
        service: &BrokerService,
        only: Option<&NamespaceName>,
    ) -> Result<Self, BackupError> {
        let mut records = BTreeMap::new();
        if let Some(namespace) = only {
            add_record(service, layout::tenant(namespace.tenant()), &mut records).await?;
            add_record(service, layout::namespace(namespace), &mut records).await?;
        } else {
            add_record(service, layout::DYNAMIC_CONFIGURATION.into(), &mut records).await?;
            add_records(service, layout::RESOURCE_GROUPS, &mut records).await?;
            add_records(service, layout::POLICIES, &mut records).await?;
        }
        for parent in OF_NAMESPACES {
            let parent = only.map_or_else(|| parent.to_owned(), |namespace| format!("{parent}/{namespace}"));
            add_records(service, &parent, &mut records).await?;
        }
        let is_orphan = |key: &&String| {
            namespace_of_key(key).is_some_and(|name| !records.contains_key(&layout::namespace(&name)))
        };
        Vec::from_iter(records.keys().filter(is_orphan).cloned())
            .iter()
            .for_each(|key| _ = records.remove(key));
        Ok(Definitions {
            format: FORMAT,
            cluster: service.config.cluster.clone(),
            records,
            topics: BTreeMap::new(),
        })
    }

    pub(super) fn keep_only(&mut self, namespace: &NamespaceName) -> Result<(), BackupError> {
        let tenant = layout::tenant(namespace.tenant());
        self.records.retain(|key, _| *key == tenant || namespace_of_key(key).as_ref() == Some(namespace));
        let is_there = self.records.contains_key(&layout::namespace(namespace));
        if is_there {
            Ok(())
        } else {
            Err(BackupError::Refused(format!("the backup does not have namespace {namespace}")))
        }
    }

    /// Checks all records, and then writes them, parents first.
    pub(super) async fn write(
        &self,
        service: &BrokerService,
        existing: Existing,
    ) -> Result<Imported, BackupError> {
        if self.format != FORMAT {
            return Err(BackupError::Refused(format!(
                "the definitions have format {}, and this release reads {FORMAT}",
                self.format
            )));
        }
        let mut by_kind = BTreeMap::<Kind, Vec<_>>::new();
        for (key, value) in &self.records {
            let invalid = |reason: String| BackupError::Refused(reason).about(format_args!("record {key:?}"));
            let (kind, namespace) = classify(key).ok_or_else(|| invalid("it is not a definition".into()))?;
            let bytes = self.encode(key, value.clone(), kind, &service.config.cluster).map_err(invalid)?;
            let parent = match (kind, namespace) {
                (Kind::Namespace, Some(namespace)) => Some(Target::Tenant(namespace.tenant().into())),
                (_, namespace) => namespace.map(Target::Namespace),
            };
            by_kind.entry(kind).or_default().push((key.clone(), bytes, parent));
        }
        let mut imported = Imported::default();
        for (kind, records) in by_kind {
            let replaces = existing == Existing::ReplaceNamespaces && kind >= Kind::Namespace;
            let write = |(key, bytes, parent)| put(service, key, bytes, parent, replaces);
            let created: Vec<bool> =
                stream::iter(records).map(write).buffered(CONCURRENCY).try_collect().await?;
            created.into_iter().for_each(|is_created| imported.count(is_created));
        }
        Ok(imported)
    }

    /// Checks a record and encodes it for the cluster `cluster`.
    fn encode(&self, key: &str, mut value: Value, kind: Kind, cluster: &str) -> Result<Vec<u8>, String> {
        if below(key, SCHEMAS).is_some() {
            let bytes = BASE64_STANDARD
                .decode(value.as_str().unwrap_or("?"))
                .map_err(|_| "a schema must be Base64")?;
            return SchemaRecord::decode(&bytes[..])
                .map(|_| bytes.clone())
                .map_err(|error| error.to_string());
        }
        rename_cluster(value.as_object_mut().ok_or("it must be a JSON object")?, &self.cluster, cluster);
        let checked = match kind {
            Kind::Tenant => TenantInfo::deserialize(&value).map(drop),
            Kind::Namespace => Policies::deserialize(&value).map(drop),
            _ if below(key, layout::PARTITIONED_TOPICS).is_some() => {
                PartitionedTopicMetadata::deserialize(&value).map(drop)
            }
            _ if below(key, layout::SCALABLE_TOPICS).is_some() => {
                crate::scalable::Record::deserialize(&value).map(drop)
            }
            _ => Ok(()),
        };
        checked.map(|()| value.to_string().into_bytes()).map_err(|error| error.to_string())
    }
}

impl Imported {
    fn count(&mut self, is_created: bool) {
        *(if is_created { &mut self.created } else { &mut self.existing }) += 1;
    }
}

fn rename_cluster(record: &mut Map<String, Value>, from: &str, to: &str) {
    for (property, value) in record {
        match value {
            Value::Array(names)
                if ["allowedClusters", "allowed_clusters", "replication_clusters"].contains(&&**property) =>
            {
                names.iter_mut().filter(|name| *name == from).for_each(|name| *name = to.into());
            }
            Value::Object(by_cluster) if BY_CLUSTER.contains(&&**property) => {
                let moved = by_cluster.remove(from);
                by_cluster.extend(moved.map(|value| (to.to_owned(), value)));
            }
            _ => {}
        }
    }
}

/// Returns the checks that a tenant or a namespace exists and is not being deleted.
async fn is_alive(service: &BrokerService, target: &Target) -> Result<Vec<Op>, BackupError> {
    let key = target.record_key();
    let found = service
        .metadata
        .get(&key)
        .await?
        .ok_or_else(|| BackupError::Refused(format!("{target} does not exist")))?;
    Ok(vec![Op::Check { key, expect: Expect::Version(found.version) }, target.is_unmarked()])
}

/// Writes a record. Returns false if it exists and is kept.
async fn put(
    service: &BrokerService,
    key: String,
    bytes: Vec<u8>,
    parent: Option<Target>,
    replaces: bool,
) -> Result<bool, BackupError> {
    let expect = if replaces { Expect::Any } else { Expect::Missing };
    let mut ops = vec![Op::Put { key: key.clone(), value: bytes.into(), expect, lease: None }];
    if let Some(parent) = parent {
        ops.extend(is_alive(service, &parent).await?);
    }
    match service.metadata.transact(ops).await {
        Ok(_) => Ok(true),
        Err(MetadataError::Conflict { key: failed }) if failed == key => Ok(false),
        Err(error) => Err(BackupError::from(error).about(key)),
    }
}

pub(super) async fn restore_topic(
    service: &BrokerService,
    topic: &TopicName,
    image: &TopicImage,
    source: Option<(&Tier, &Store)>,
) -> Result<Restored, BackupError> {
    let mut checks = is_alive(service, &Target::Namespace(topic.namespace().clone())).await?;
    checks.push(Target::Topic(topic.clone()).is_unmarked());
    let (env, config) = (log_env(service)?, service.config.managed_ledgers());
    Ok(image.restore(&env, &config, &topic.managed_ledger_name(), source, checks).await?)
}

/// Returns the definitions of one namespace or of the whole cluster, with their topics and subscriptions.
pub async fn export(
    service: &BrokerService,
    only: Option<NamespaceName>,
) -> Result<Definitions, BackupError> {
    let (env, mut topics) = (&log_env(service)?, Vec::new());
    for namespace in namespaces(service, only.as_ref()).await? {
        topics.extend(service.store.stored_topics(&namespace).await?);
    }
    let read = |topic: TopicName| async move {
        let name = topic.managed_ledger_name();
        let Some(record) = service.metadata.get(&layout::managed_ledger(&name)).await? else {
            return Ok(None);
        };
        let mut properties = StoredLedgers::properties(&name, &record.bytes).map_err(BackupError::failed)?;
        properties.retain(|key, _| !is_reserved_property(key));
        let cursors = CursorStore::list(env, &name).await.map_err(BackupError::failed)?;
        let subscriptions = cursors.iter().filter(|cursor| !is_internal_cursor(&cursor.name));
        let subscriptions = subscriptions.map(|cursor| (cursor.name.clone(), cursor.properties())).collect();
        Ok::<_, BackupError>(Some((topic.to_string(), TopicDefinition { properties, subscriptions })))
    };
    let topics: Vec<_> = stream::iter(topics).map(read).buffered(CONCURRENCY).try_collect().await?;
    Ok(Definitions {
        topics: topics.into_iter().flatten().collect(),
        ..Definitions::read(service, only.as_ref()).await?
    })
}

/// Creates the records and topics that do not exist. A topic that exists gets no new subscriptions.
pub async fn import(service: &BrokerService, definitions: Definitions) -> Result<Imported, BackupError> {
    let mut images = Vec::new();
    for (name, TopicDefinition { properties, subscriptions }) in definitions.topics.clone() {
        let invalid = |reason: String| BackupError::Refused(reason).about(format_args!("topic {name:?}"));
        let topic = name.parse::<TopicName>().map_err(|error| invalid(error.to_string()))?;
        if topic.domain() != Domain::Persistent || topic.namespace().tenant() == SYSTEM_TENANT {
            return Err(invalid("only persistent topics of users can be imported".into()));
        }
        if let Some(key) = properties.keys().find(|key| is_reserved_property(key)) {
            return Err(invalid(format!("property {key:?} is reserved for the broker")));
        }
        subscriptions
            .keys()
            .try_for_each(|name| check_subscription_name(name))
            .map_err(|error| invalid(error.to_string()))?;
        images.push((topic, TopicImage::empty(service.random.next_u64(), properties, subscriptions)));
    }
    let mut imported = definitions.write(service, Existing::Keep).await?;
    let create = |(topic, image): (TopicName, TopicImage)| async move {
        // A partitioned or scalable topic may have the name already.
        let is_taken = topic.form() == Form::Regular
            && topic.partition().is_none()
            && service.store.has_persistent_topic(&topic).await?;
        Ok::<_, BackupError>(
            !is_taken && restore_topic(service, &topic, &image, None).await? == Restored::Created,
        )
    };
    let created: Vec<bool> = stream::iter(images).map(create).buffered(CONCURRENCY).try_collect().await?;
    created.into_iter().for_each(|is_created| imported.count(is_created));
    Ok(imported)
}
