//! Selects the part of a backup that is restored, and gives it its new name. No IO.

use std::collections::BTreeMap;
use std::fmt;

use magnetar_broker_metadata::access::is_access_key;
use magnetar_broker_metadata::access::users::is_user_key;
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_broker_metadata::namespace::own_logs::DestinationKey;
use magnetar_broker_metadata::namespace::topic_list::is_system;
use magnetar_broker_metadata::namespace::{
    SYSTEM_TENANT, TOPIC_POLICIES, topic_policies_key, topic_record_key,
};
use magnetar_broker_metadata::records::Area;
use magnetar_broker_metadata::schemas::schemas_key;
use magnetar_broker_topic::policies::cleanup::{MIRROR_OF, OWN_PROPERTY};
use magnetar_common::layout;
use magnetar_common::pools::Layer;
use magnetar_common::topic_name::{Domain, Form, NamespaceName, TopicName};
use serde_json::{Map, Value};

use super::catalog::Problem;
use super::definitions::{Definitions, namespace_of_key, of_namespaces};
use super::namesakes::destinations_in;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    All,
    Namespace {
        from: NamespaceName,
        to: NamespaceName,
    },
    /// A topic with all its partitions.
    Topic {
        from: TopicName,
        to: TopicName,
    },
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selection::All => f.write_str("the whole cluster"),
            Selection::Namespace { from, .. } => write!(f, "namespace {from}"),
            Selection::Topic { from, .. } => write!(f, "topic {from}"),
        }
    }
}

impl Selection {
    /// Parses the options of a restore. A new name of a topic without a namespace stays in the topic's namespace.
    pub fn parse(
        namespace: Option<&str>,
        topic: Option<&str>,
        new_name: Option<&str>,
    ) -> Result<Self, String> {
        let selection = match (namespace, topic) {
            (None, None) if new_name.is_none() => return Ok(Selection::All),
            (Some(from), None) => {
                let parse = |name: &str| name.parse::<NamespaceName>().map_err(|error| error.to_string());
                Selection::Namespace { from: parse(from)?, to: parse(new_name.unwrap_or(from))? }
            }
            (None, Some(from)) => {
                let from = whole_topic(from)?;
                let to = match new_name {
                    None => from.clone(),
                    Some(name) if name.contains('/') => whole_topic(name)?,
                    Some(name) => whole_topic(&format!("{}/{name}", from.namespace()))?,
                };
                Selection::Topic { from, to }
            }
            _ => return Err("select either a namespace or a topic; only those can get another name".into()),
        };
        if selection.target().is_some_and(|namespace| namespace.tenant() == SYSTEM_TENANT) {
            return Err("nothing can be restored into the brokers' own tenant".into());
        }
        if let Selection::Topic { from, to } = &selection
            && from != to
            && is_system(to)
        {
            return Err(format!("{to} is the name of a system topic; choose another name"));
        }
        Ok(selection)
    }

    /// Returns the only namespace that is read from the backup.
    pub(super) fn source(&self) -> Option<&NamespaceName> {
        match self {
            Selection::All => None,
            Selection::Namespace { from, .. } => Some(from),
            Selection::Topic { from, .. } => Some(from.namespace()),
        }
    }

    /// Returns the only namespace that is written to.
    pub(super) fn target(&self) -> Option<&NamespaceName> {
        match self {
            Selection::All => None,
            Selection::Namespace { to, .. } => Some(to),
            Selection::Topic { to, .. } => Some(to.namespace()),
        }
    }

    pub(super) fn renames(&self) -> bool {
        match self {
            Selection::All => false,
            Selection::Namespace { from, to } => from != to,
            Selection::Topic { from, to } => from != to,
        }
    }

    /// Returns the new name of a namespace that is restored as a whole.
    pub(super) fn namespace_after(&self, namespace: &NamespaceName) -> Option<NamespaceName> {
        match self {
            Selection::All => Some(namespace.clone()),
            Selection::Namespace { from, to } if from == namespace => Some(to.clone()),
            _ => None,
        }
    }

    /// Returns the new name of a topic, a partition or a segment, or `None` if it is not restored.
    pub(super) fn topic_after(&self, topic: &TopicName) -> Option<TopicName> {
        match self {
            Selection::Topic { from, to } if topic.without_partition() == *from => {
                Some(topic.partition().map_or_else(|| to.clone(), |number| to.with_partition(number)))
            }
            // The brokers' own topics hold messages back for other topics, and would release them into the original ones.
            _ if self.renames() && is_internal(topic) => None,
            _ => {
                TopicName::of_scheme(topic.scheme(), self.namespace_after(topic.namespace())?, topic.local())
                    .ok()
            }
        }
    }

    /// Returns whether a topic that exists in the cluster is in the way.
    pub(super) fn conflicts_with(&self, existing: &TopicName) -> bool {
        match self {
            Selection::Topic { to, .. } => existing.whole().local() == to.local(),
            _ => true,
        }
    }

    /// Returns the key under which a record is restored, or `None` if it is not. A single topic takes the records of the
    /// `destinations` whose messages it has.
    fn key_after(&self, key: &str, destinations: &[DestinationKey]) -> Option<String> {
        let (Some(source), Some(target)) = (self.source(), self.target()) else {
            return Some(key.to_owned());
        };
        if key == layout::tenant(source.tenant()) {
            return (source.tenant() == target.tenant()).then(|| key.to_owned());
        }
        if key == layout::namespace(source) {
            return (source == target || matches!(self, Selection::Namespace { .. }))
                .then(|| layout::namespace(target));
        }
        let prefixes: Vec<(String, String)> = match self {
            // The namespace's record has its grants, which must not return without the rules that restrict them.
            Selection::Topic { .. } if is_access_key(key) && !is_user_key(key) => {
                let is_selected = source == target && namespace_of_key(key).as_ref() == Some(source);
                return is_selected.then(|| key.to_owned());
            }
            Selection::Topic { from, to } => {
                let keys = [topic_policies_key, topic_record_key, schemas_key, layout::partitioned_topic];
                let mut prefixes = Vec::from_iter(keys.map(|key_of| (key_of(from), key_of(to))));
                // A copy beside an AMQP queue must not get the messages of its bindings.
                if !self.renames() {
                    prefixes.extend(destinations.iter().map(|own| (own.key.clone(), own.key.clone())));
                }
                prefixes
            }
            _ if self.renames() && Area::of_key(key) == Some(Area::TimedTopics) => return None,
            // The name of a user is unique in the cluster.
            _ if self.renames() && is_user_key(key) => return None,
            _ => of_namespaces()
                .map(|parent| (format!("{parent}/{source}"), format!("{parent}/{target}")))
                .collect(),
        };
        prefixes.into_iter().find_map(|(old, new)| {
            let rest = key.strip_prefix(&old).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
            Some(new + rest)
        })
    }

    /// Returns whether a backup with these definitions and topics has what is selected.
    pub(super) fn is_in(
        &self,
        definitions: &Definitions,
        topics: &[(String, TopicName)],
        left_out: &[Problem],
    ) -> bool {
        match self {
            Selection::All => true,
            Selection::Namespace { from, .. } => definitions.records.contains_key(&layout::namespace(from)),
            Selection::Topic { from, .. } => {
                let is_selected = |topic: &TopicName| self.topic_after(topic).is_some();
                let is_left_out = left_out
                    .iter()
                    .any(|problem| problem.topic.parse::<TopicName>().is_ok_and(|topic| is_selected(&topic)));
                // A partitioned topic that was never used has no stored partition.
                let is_partitioned = definitions.records.contains_key(&layout::partitioned_topic(from));
                (is_partitioned && !is_left_out) || topics.iter().any(|(_, topic)| is_selected(topic))
            }
        }
    }

    pub(super) fn select_records(&self, definitions: &mut Definitions) {
        let inherited_retention = self.source().and_then(|source| definitions.retention_of(source));
        let destinations = match self {
            Selection::Topic { from, .. } => destinations_in(&definitions.records, from),
            _ => Vec::new(),
        };
        let mut selected = BTreeMap::new();
        for (key, mut record) in std::mem::take(&mut definitions.records) {
            let Some(key) = self.key_after(&key, &destinations) else { continue };
            if let (true, Some(record)) = (self.renames(), record.as_object_mut())
                && namespace_of_key(&key).is_some()
                && Area::of_key(&key).is_none()
            {
                // A copy is not replicated, and Kafka's clients must not take it for the original.
                if key.starts_with(TOPIC_POLICIES) {
                    record.remove("replication_clusters");
                } else if let Some(clusters) = record.get_mut("replication_clusters") {
                    *clusters = vec![definitions.cluster.clone()].into();
                }
                // A copy in another tenant must not use the servers of the original's tenant.
                if matches!(self, Selection::Namespace { from, to } if from.tenant() != to.tenant()) {
                    for layer in Layer::ALL {
                        record.remove(layer.property());
                    }
                }
                if let Some(Value::Object(kafka)) = record.get_mut(OWN_PROPERTY) {
                    kafka.remove("id");
                    kafka.remove(MIRROR_OF);
                }
            }
            selected.insert(key, record);
        }
        // A topic's copy must not inherit the clusters of its new namespace.
        if let Selection::Topic { from, to } = self
            && from != to
        {
            let record = selected.entry(topic_policies_key(to)).or_insert_with(|| Map::new().into());
            if let Some(record) = record.as_object_mut() {
                record.insert("replication_clusters".into(), vec![definitions.cluster.clone()].into());
            }
        }
        definitions.records = selected;
        if let Selection::Topic { from, to } = self
            && from.namespace() != to.namespace()
            && let Some(retention) = inherited_retention
        {
            definitions.add_retention(to, retention);
        }
    }

    /// Returns a group's offsets on one topic as they are restored, or `None` if they are not.
    pub(super) fn offsets_after(&self, mut offsets: Value) -> Option<Value> {
        let topic = self.topic_after(&offsets["topic"].as_str()?.parse().ok()?)?;
        if !self.renames() {
            return Some(offsets);
        }
        if let Selection::Namespace { from, to } = self
            && let Some(name) = offsets["group"].as_str()?.strip_prefix(&format!("{from}/"))
        {
            offsets["group"] = format!("{to}/{name}").into();
        }
        offsets["namespace"] = topic.namespace().as_str().into();
        offsets["topic"] = topic.as_str().into();
        offsets["isRenamed"] = true.into();
        Some(offsets)
    }
}

fn whole_topic(name: &str) -> Result<TopicName, String> {
    let topic = name.parse::<TopicName>().map_err(|error| error.to_string())?;
    if topic.domain() != Domain::Persistent || topic.form() != Form::Regular || topic.partition().is_some() {
        return Err(format!(
            "{topic} cannot be restored alone; name a whole persistent topic, or the namespace of a scalable topic"
        ));
    }
    Ok(topic)
}

#[cfg(test)]
mod tests {
    use magnetar_broker_metadata::namespace::own_logs::JMS_TOPIC_KIND;
    use magnetar_broker_metadata::records::{routing_key, topic_routing_key};
    use serde_json::json;

    use super::super::definitions::RETENTION;
    use super::*;

    fn topic(name: &str) -> TopicName {
        name.parse().unwrap()
    }

    #[test]
    fn a_topic_takes_its_partitions_and_records_and_nothing_of_a_topic_with_a_longer_name() {
        let selection = Selection::parse(None, Some("a/b/t"), Some("copy")).unwrap();
        let after = |name| selection.topic_after(&topic(name));
        assert_eq!(after("a/b/t-partition-2"), Some(topic("a/b/copy-partition-2")));
        assert_eq!([after("a/b/t2"), after("a/c/t")], [None, None]);
        let schema = |name| format!("{}/01", schemas_key(&topic(name)));
        assert_eq!(selection.key_after(&schema("a/b/t"), &[]), Some(schema("a/b/copy")));
        assert_eq!(selection.key_after(&schema("a/b/t2"), &[]), None);
        let destinations = DestinationKey::of_log(&topic("a/b/t"));
        assert_eq!(selection.key_after(&topic_routing_key(&topic("a/b/t")), &destinations), None);
    }

    #[test]
    fn a_log_takes_the_record_of_its_own_destination_and_not_that_of_the_namesake() {
        let plain = topic("a/b/t");
        let queue = topic_routing_key(&plain);
        let binding = format!("{queue}/bindings/1");
        let jms_topic = routing_key(plain.namespace(), JMS_TOPIC_KIND, "t");
        for (is_queue_first, log, expected) in [
            (true, "a/b/t", vec![&queue, &binding]),
            (true, "a/b/t%topic", vec![&jms_topic]),
            (false, "a/b/t", vec![&jms_topic]),
            (false, "a/b/t%queue", vec![&queue, &binding]),
        ] {
            let records = BTreeMap::from([
                (queue.clone(), json!({ "hasOwnLog": !is_queue_first })),
                (binding.clone(), json!({})),
                (jms_topic.clone(), json!({ "hasOwnLog": is_queue_first })),
            ]);
            let mut definitions: Definitions =
                serde_json::from_value(json!({ "format": 1, "cluster": "east", "records": records }))
                    .unwrap();
            Selection::parse(None, Some(log), None).unwrap().select_records(&mut definitions);
            assert_eq!(Vec::from_iter(definitions.records.keys()), expected, "{log}");
        }
    }

    #[test]
    fn a_copy_cannot_take_the_name_of_a_system_topic() {
        for name in ["__change_events", "__rocketmq_delayed", "a/c/__transaction_buffer_snapshot"] {
            assert!(Selection::parse(None, Some("a/b/t"), Some(name)).is_err(), "{name}");
        }
        assert!(Selection::parse(None, Some("a/b/t"), Some("__copy")).is_ok());
    }

    #[test]
    fn a_copy_of_a_topic_stays_in_its_cluster_and_keeps_the_retention_of_its_old_namespace() {
        let retention = json!({ "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 });
        let records = json!({ layout::namespace(topic("a/b/t").namespace()): { RETENTION: retention } });
        let mut definitions: Definitions =
            serde_json::from_value(json!({ "format": 1, "cluster": "east", "records": records })).unwrap();
        Selection::parse(None, Some("a/b/t"), Some("a/c/t")).unwrap().select_records(&mut definitions);
        let expected = json!({ "replication_clusters": ["east"], RETENTION: retention });
        assert_eq!(definitions.records[&topic_policies_key(&topic("a/c/t"))], expected);
    }

    #[test]
    fn a_copy_of_a_namespace_keeps_its_pool_only_within_its_tenant() {
        let property = Layer::Bookies.property();
        for (target, expected) in [("a/c", json!("gold")), ("x/y", Value::Null)] {
            let records = json!({ layout::namespace(topic("a/b/t").namespace()): { property: "gold" } });
            let mut definitions: Definitions =
                serde_json::from_value(json!({ "format": 1, "cluster": "east", "records": records }))
                    .unwrap();
            Selection::parse(Some("a/b"), None, Some(target)).unwrap().select_records(&mut definitions);
            let key = layout::namespace(topic(&format!("{target}/t")).namespace());
            assert_eq!(definitions.records[&key][property], expected, "{target}");
        }
    }

    #[test]
    fn a_renamed_namespace_takes_its_groups_and_leaves_its_held_messages() {
        let selection = Selection::parse(Some("a/b"), None, Some("x/y")).unwrap();
        let offsets =
            selection.offsets_after(json!({ "group": "a/b/g", "topic": "persistent://a/b/t" })).unwrap();
        assert_eq!([&offsets["group"], &offsets["topic"]], ["x/y/g", "persistent://x/y/t"]);
        assert_eq!(selection.topic_after(&topic("a/b/__rocketmq_delayed")), None);
        assert_eq!(selection.topic_after(&topic("a/b/__orders")), Some(topic("x/y/__orders")));
        assert_eq!(selection.key_after(&topic_policies_key(&topic("a/bc/t")), &[]), None);
        assert_eq!(selection.key_after(&layout::tenant("a"), &[]), None);
    }
}
