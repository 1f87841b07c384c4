//! Creates the mirrored topics, and keeps their partition counts and settings equal to the source's.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_cluster::node::partitions;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::policies::cleanup::{
    CLEANUP, MIRROR_OF, OWN_PROPERTY, RETENTION_BYTES, RETENTION_MS,
};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_kafka::messages::describe_configs_request::{
    DescribeConfigsRequestData, DescribeConfigsResource,
};
use magnetar_proto_kafka::text;
use serde_json::{Map, Value, json};

use super::source::{Layout, Source, SourceTopic, check};
use super::{Mirror, Stall, stall};
use crate::configs::{SOURCE_DEFAULT, SOURCE_TOPIC, TOPIC};
use crate::groups::{parse_topic, short_topic_name};
use crate::settings::{self, Configs};
use crate::state::Kafka;
use crate::topics::create_topic;

/// The name, within [`OWN_PROPERTY`], of the source's topic id after the mirror has ended.
pub(super) const PROMOTED_FROM: &str = "promotedFrom";
pub(super) const RECREATED: &str =
    "the topic was deleted and created again in the source; delete this topic to copy the new one";

/// Interval between comparisons of the topics' settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(30);
const TOPICS_PER_REQUEST: usize = 200;
/// The prefixes of the settings that describe where the source stores its data.
const NOT_COPIED: [&str; 4] = ["remote.", "local.retention.", "leader.replication.", "follower.replication."];

pub(super) fn local_name(namespace: &NamespaceName, name: &str) -> Result<TopicName, Stall> {
    if name.contains('/') {
        return Err(stall("a name of Kafka has no slash"));
    }
    Ok(parse_topic(namespace, name)?)
}

/// Returns the name that a mirrored topic has in its source.
pub(super) fn source_name(topic: &TopicName) -> String {
    short_topic_name(topic.namespace(), topic)
}

fn source_id(own: &Map<String, Value>, name: &str) -> Option<u128> {
    u128::from_str_radix(own.get(OWN_PROPERTY)?[name].as_str()?, 16).ok()
}

/// Returns the id of the source's topic if the topic with these policies is a mirror.
pub(super) fn mirrored_id(own: &Map<String, Value>) -> Option<u128> {
    source_id(own, MIRROR_OF)
}

/// The counterpart of a source's topic in this cluster.
#[derive(PartialEq, Eq)]
pub(super) enum Local {
    Missing,
    Mirror {
        partitions: u32,
    },
    /// The topic was a mirror, and accepts messages now.
    Promoted,
    /// The topic cannot be mirrored, for this reason.
    Blocked(Stall),
}

pub(super) async fn local(
    kafka: &Kafka,
    namespace: &NamespaceName,
    name: &str,
    source: &SourceTopic,
) -> Result<Local, Stall> {
    let topic = match local_name(namespace, name) {
        Ok(topic) => topic,
        Err(reason) => return Ok(Local::Blocked(reason)),
    };
    let partitions = match kafka.service.topics.partitions_for_use(&topic, false).await {
        Ok(partitions) => partitions,
        Err(LoadError::NotFound(_)) => return Ok(Local::Missing),
        Err(error) => return Err(error.into()),
    };
    let own = kafka.service.store.topic_policies(&topic).await?.unwrap_or_default();
    Ok(match mirrored_id(&own) {
        Some(id) if source.is_other_than(id) => Local::Blocked(stall(RECREATED)),
        Some(_) => Local::Mirror { partitions },
        None if source_id(&own, PROMOTED_FROM) == Some(source.id) => Local::Promoted,
        None => Local::Blocked(stall(
            "a topic of this name exists here, and is not a mirror; delete it, or leave it out with --exclude",
        )),
    })
}

/// The settings of a source's topic.
#[derive(Default)]
pub(super) struct SourceSettings {
    pub(super) copied: Configs,
    /// The names of the topic's own settings that are not copied.
    pub(super) left_out: Vec<String>,
}

/// Reads the settings of topics. A topic for which the source returns an error gets that error.
pub(super) async fn read_settings(
    source: &Source,
    names: &[&String],
) -> Result<BTreeMap<String, Result<SourceSettings, Stall>>, Stall> {
    let mut all = BTreeMap::from_iter(
        names.iter().map(|name| ((*name).clone(), Err(stall("the source reports no settings")))),
    );
    for names in names.chunks(TOPICS_PER_REQUEST) {
        let resource = |name: &&String| DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: text(*name),
            configuration_keys: None,
            ..Default::default()
        };
        let request = DescribeConfigsRequestData {
            resources: names.iter().map(resource).collect(),
            ..Default::default()
        };
        for result in source.call_any(&request).await?.results {
            let mut found = SourceSettings::default();
            for row in result.configs {
                let name = row.name.as_str();
                let value = row.value.as_ref().map_or("", |value| value.as_str());
                // The namespace's retention must not take the place of the source's default.
                let is_needed = row.config_source != SOURCE_DEFAULT
                    || [CLEANUP, RETENTION_MS, RETENTION_BYTES].iter().any(|setting| setting.name == name);
                if is_needed
                    && settings::check(name, value).is_ok()
                    && !NOT_COPIED.iter().any(|prefix| name.starts_with(prefix))
                {
                    found.copied.insert(name.to_owned(), value.to_owned());
                } else if row.config_source == SOURCE_TOPIC {
                    found.left_out.push(name.to_owned());
                }
            }
            let found = check(result.error_code, "DescribeConfigs").map(|()| found);
            all.entry(result.resource_name.to_string()).and_modify(|known| *known = found);
        }
    }
    Ok(all)
}

/// Follows the source's topics, while this broker is the one that does so for the namespace.
#[derive(Default)]
pub(super) struct Keeper {
    /// The partition count of each topic that was compared in this interval.
    compared: BTreeMap<String, usize>,
    interval_end: Duration,
}

impl Keeper {
    pub(super) async fn keep(
        &mut self,
        kafka: &Kafka,
        mirror: &Mirror,
        layout: &Layout,
    ) -> Result<(), Stall> {
        // No topic has this name. Its bundle only selects a broker.
        if kafka.service.calls.owner_of(&local_name(&mirror.namespace, "__mirror")?).await?.is_some() {
            return Ok(());
        }
        let now = kafka.service.clock.now();
        if now >= self.interval_end {
            *self = Keeper { compared: BTreeMap::new(), interval_end: now + SETTINGS_INTERVAL };
        }
        let mut names = Vec::new();
        for (name, topic) in &layout.topics {
            // A deleted topic is created again at once, because a producer could otherwise take its name.
            if self.compared.get(name) != Some(&topic.leaders.len())
                || mirrored_id(&*kafka.service.policies.own(&local_name(&mirror.namespace, name)?).await?)
                    .is_none()
            {
                names.push(name);
            }
        }
        let mut outcome = Ok(());
        for (name, found) in read_settings(&mirror.source, &names).await? {
            let topic = &layout.topics[&name];
            match async { follow(kafka, &mirror.namespace, &name, topic, &found?.copied).await }.await {
                Ok(()) => _ = self.compared.insert(name, topic.leaders.len()),
                Err(Stall(reason)) => outcome = Err(stall(format_args!("topic {name}: {reason}"))),
            }
        }
        outcome
    }
}

async fn follow(
    kafka: &Kafka,
    namespace: &NamespaceName,
    name: &str,
    source: &SourceTopic,
    configs: &Configs,
) -> Result<(), Stall> {
    let service = &kafka.service;
    let count = u32::try_from(source.leaders.len())?;
    let topic = local_name(namespace, name)?;
    match local(kafka, namespace, name, source).await? {
        Local::Blocked(reason) => return Err(reason),
        Local::Promoted => {}
        Local::Missing => {
            let own = json!({ MIRROR_OF: format!("{:x}", source.id) });
            create_topic(service, &topic, count, configs, own).await.map_err(|error| stall(error.message))?;
        }
        Local::Mirror { partitions } => {
            if partitions < count {
                partitions::grow(service, &topic, count).await?;
            }
            if settings::stored(&*service.policies.own(&topic).await?) != *configs {
                let inherited = service.policies.with_own(&topic, &Map::new()).await?.retention;
                let replace = |known: &mut Configs| {
                    known.clone_from(configs);
                    Ok(())
                };
                let mut outcome = Ok(());
                let change = |own: &mut Map<String, Value>| {
                    if mirrored_id(own).is_some() {
                        outcome = settings::change(own, inherited, replace);
                    }
                };
                service.store.update_topic_policies(&topic, change).await?;
                outcome.map_err(|error| stall(error.message))?;
            }
        }
    }
    Ok(())
}

/// Lists the topics of a namespace that are mirrors.
pub(super) async fn mirrored(kafka: &Kafka, namespace: &NamespaceName) -> Result<Vec<TopicName>, Stall> {
    let store = &kafka.service.store;
    let mut found = Vec::new();
    for topic in store.partitioned_topics(Domain::Persistent, namespace).await? {
        if store.topic_policies(&topic).await?.as_ref().and_then(mirrored_id).is_some() {
            found.push(topic);
        }
    }
    Ok(found)
}

/// Makes every mirrored topic of a namespace accept messages, and returns their number.
pub(super) async fn promote_all(kafka: &Kafka, namespace: &NamespaceName) -> Result<usize, Stall> {
    let topics = mirrored(kafka, namespace).await?;
    for topic in &topics {
        let promote = |own: &mut Map<String, Value>| {
            if let Some(Value::Object(own)) = own.get_mut(OWN_PROPERTY)
                && let Some(id) = own.remove(MIRROR_OF)
            {
                own.insert(PROMOTED_FROM.into(), id);
            }
        };
        kafka.service.store.update_topic_policies(topic, promote).await?;
    }
    Ok(topics.len())
}
