//! Handles DescribeConfigs, AlterConfigs and IncrementalAlterConfigs. The configurations of topics and
//! groups can be changed; the broker configuration is read-only.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::Retention;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::policies::cleanup::Setting;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::describe_configs_request::DescribeConfigsRequestData;
use magnetar_proto_kafka::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResponseData, DescribeConfigsResult, DescribeConfigsSynonym,
};
use magnetar_proto_kafka::messages::list_config_resources_request::ListConfigResourcesRequestData;
use magnetar_proto_kafka::messages::list_config_resources_response::{
    ConfigResource, ListConfigResourcesResponseData,
};
use magnetar_proto_kafka::messages::{
    alter_configs_request, alter_configs_response, incremental_alter_configs_request,
    incremental_alter_configs_response,
};
use magnetar_proto_kafka::{Code, text};
use serde_json::{Map, Value};

use super::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use super::error::{KafkaError, error_fields};
use super::offsets_view::is_view;
use super::settings::{self, Configs, EffectiveConfigs, KNOWN_SETTINGS, Kind, ProduceSettings};

/// Kafka's resource type codes.
pub(super) const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;

/// Kafka's `config_source` codes, which state whether a value comes from the topic, the broker or the
/// default.
pub(super) const SOURCE_TOPIC: i8 = 1;
const SOURCE_BROKER: i8 = 4;
pub(super) const SOURCE_DEFAULT: i8 = 5;

/// Kafka's operation codes in IncrementalAlterConfigs.
pub(super) const SET: i8 = 0;
pub(super) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The broker settings that limit the rate at which Kafka copies replicas.
const THROTTLES: [&str; 3] = [
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
];

/// One change to a configuration: the operation code, the name of the setting and the value.
pub(super) type Change = (i8, String, Option<String>);

/// Returns a DescribeConfigs row for every known topic setting, with its value from `configs` or its default.
pub(super) fn rows(configs: &Configs) -> Vec<DescribeConfigsResourceResult> {
    let row = |(Setting { name, default }, kind): (Setting, Kind)| DescribeConfigsResourceResult {
        name: text(name),
        value: Some(text(configs.get(name).map_or(default, String::as_str))),
        config_source: if configs.contains_key(name) { SOURCE_TOPIC } else { SOURCE_DEFAULT },
        config_type: match kind {
            Kind::Flag => 1,
            Kind::OneOf(_) => 2,
            Kind::Int(..) | Kind::GzipLevel => 3,
            Kind::Long(_) => 5,
            Kind::Ratio => 6,
            Kind::List(_) => 7,
        },
        ..Default::default()
    };
    KNOWN_SETTINGS.map(row).into()
}

impl Context {
    pub(super) async fn produce_settings(&self, topic: &TopicName) -> Result<ProduceSettings, StoreError> {
        let policies = &self.service.policies;
        let configs = settings::stored(&*policies.own(topic).await?);
        Ok(ProduceSettings::new(&configs, &policies.of(topic).await?, self.service.config.max_message_bytes))
    }

    /// Returns the topic's own policies and its namespace's retention. The topic's policies bypass the cache,
    /// because another broker may have just changed them.
    pub(super) async fn policies_of(
        &self,
        topic: &TopicName,
    ) -> Result<(Map<String, Value>, Retention), StoreError> {
        let own = self.service.store.topic_policies(topic).await?.unwrap_or_default();
        Ok((own, self.service.policies.with_own(topic, &Map::new()).await?.retention))
    }

    pub(super) async fn describe_configs(
        &self,
        request: DescribeConfigsRequestData,
        _: &Header,
    ) -> DescribeConfigsResponseData {
        let mut results = Vec::new();
        for resource in request.resources {
            let found = self.describe_resource(resource.resource_type, resource.resource_name.as_str()).await;
            let found = found.map_err(|error| error.with_retriable_code(Code::RequestTimedOut));
            let (error_code, error_message) = error_fields(&found);
            let mut configs = found.unwrap_or_default();
            configs.retain(|row| {
                resource
                    .configuration_keys
                    .as_ref()
                    .is_none_or(|keys| keys.is_empty() || keys.contains(&row.name))
            });
            for row in configs.iter_mut().filter(|_| request.include_synonyms) {
                row.synonyms.push(DescribeConfigsSynonym {
                    name: row.name.clone(),
                    value: row.value.clone(),
                    source: row.config_source,
                    ..Default::default()
                });
            }
            let resource_type = resource.resource_type;
            let resource_name = resource.resource_name;
            results.push(DescribeConfigsResult {
                error_code,
                error_message,
                resource_type,
                resource_name,
                configs,
                ..Default::default()
            });
        }
        DescribeConfigsResponseData { results, ..Default::default() }
    }

    async fn describe_resource(
        &self,
        kind: i8,
        name: &str,
    ) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
        let of_broker = |(name, value): (&str, String)| DescribeConfigsResourceResult {
            name: text(name),
            value: Some(text(value)),
            read_only: true,
            config_source: SOURCE_BROKER,
            // Type 2 is STRING.
            config_type: 2,
            ..Default::default()
        };
        let handler = &self.handler;
        let config = &self.service.config;
        match kind {
            TOPIC => {
                let topic = self.described(name, Operation::DescribeConfigs, DESCRIPTION_AGE_MAX).await?.name;
                if is_view(&topic) {
                    return Ok(rows(&Configs::from([("cleanup.policy".into(), "compact".into())])));
                }
                let (own, inherited) = self.policies_of(&topic).await?;
                let EffectiveConfigs { own, inherited } = settings::effective_configs(&own, inherited);
                let mut rows = rows(&own);
                for row in &mut rows {
                    if let Some(value) = inherited.get(row.name.as_str()) {
                        row.value = Some(text(value.as_str()));
                        row.config_source = SOURCE_BROKER;
                    }
                }
                Ok(rows)
            }
            GROUP => self.describe_group_settings(name).await,
            BROKER if name.is_empty() => Ok(Vec::new()),
            BROKER => Ok([
                ("broker.id", handler.node.id.to_string()),
                ("advertised.listeners", self.listener()),
                ("num.partitions", handler.config.partitions.to_string()),
                ("auto.create.topics.enable", config.auto_create_topics.to_string()),
                ("default.replication.factor", "1".into()),
                ("message.max.bytes", config.max_message_bytes.to_string()),
                ("delete.topic.enable", "true".into()),
            ]
            .map(of_broker)
            .into()),
            _ => Err(KafkaError::new(
                Code::InvalidRequest,
                "unsupported resource type; only topics, groups and brokers have a configuration",
            )),
        }
    }

    pub(super) async fn list_config_resources(
        &self,
        request: ListConfigResourcesRequestData,
        version: i16,
    ) -> ListConfigResourcesResponseData {
        // Version 0 asks only for client metrics, which Magnetar does not collect.
        let kinds = if version == 0 { vec![CLIENT_METRICS] } else { request.resource_types };
        let is_wanted = |kind| kinds.is_empty() || kinds.contains(&kind);
        let list = async {
            let mut found = Vec::new();
            if is_wanted(TOPIC) {
                found.extend(
                    self.all_topics().await?.iter().map(|topic| (TOPIC, self.short_name(&topic.name))),
                );
            }
            if is_wanted(GROUP) {
                found.extend(self.groups_with_settings().await?.into_iter().map(|name| (GROUP, name)));
            }
            if is_wanted(BROKER) {
                found.extend(
                    super::nodes::distinct(self.nodes().values()).map(|node| (BROKER, node.id.to_string())),
                );
            }
            Ok::<_, KafkaError>(found)
        };
        let found = list.await.map_err(|error| error.with_retriable_code(Code::RequestTimedOut));
        let resource = |(resource_type, name)| ConfigResource {
            resource_type,
            resource_name: text(name),
            ..Default::default()
        };
        ListConfigResourcesResponseData {
            error_code: error_fields(&found).0,
            config_resources: found.unwrap_or_default().into_iter().map(resource).collect(),
            ..Default::default()
        }
    }

    /// Handles AlterConfigs. Settings that the request omits are reset to their defaults.
    pub(super) async fn alter_configs(
        &self,
        request: alter_configs_request::AlterConfigsRequestData,
        _: &Header,
    ) -> alter_configs_response::AlterConfigsResponseData {
        use alter_configs_response::{AlterConfigsResourceResponse, AlterConfigsResponseData};
        let mut responses = Vec::new();
        for resource in request.resources {
            let resource_type = resource.resource_type;
            let resource_name = resource.resource_name;
            let set = resource
                .configs
                .into_iter()
                .filter_map(|config| Some((SET, config.name.to_string(), Some(config.value?.to_string()))));
            let changes = KNOWN_SETTINGS
                .iter()
                .map(|(setting, _)| (DELETE, setting.name.to_owned(), None))
                .chain(set)
                .collect();
            let (error_code, error_message) = error_fields(
                &self.alter(resource_type, resource_name.as_str(), changes, request.validate_only).await,
            );
            responses.push(AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type,
                resource_name,
                ..Default::default()
            });
        }
        AlterConfigsResponseData { responses, ..Default::default() }
    }

    pub(super) async fn change_configs(
        &self,
        request: incremental_alter_configs_request::IncrementalAlterConfigsRequestData,
        _: &Header,
    ) -> incremental_alter_configs_response::IncrementalAlterConfigsResponseData {
        use incremental_alter_configs_response::{
            AlterConfigsResourceResponse, IncrementalAlterConfigsResponseData,
        };
        let mut responses = Vec::new();
        for resource in request.resources {
            let resource_type = resource.resource_type;
            let resource_name = resource.resource_name;
            let changes = resource.configs.into_iter().map(|config| {
                (
                    config.config_operation,
                    config.name.to_string(),
                    config.value.map(|value| value.to_string()),
                )
            });
            let (error_code, error_message) = error_fields(
                &self
                    .alter(resource_type, resource_name.as_str(), changes.collect(), request.validate_only)
                    .await,
            );
            responses.push(AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type,
                resource_name,
                ..Default::default()
            });
        }
        IncrementalAlterConfigsResponseData { responses, ..Default::default() }
    }

    async fn alter(
        &self,
        kind: i8,
        name: &str,
        changes: Vec<Change>,
        validate_only: bool,
    ) -> Result<(), KafkaError> {
        let alter = async {
            if kind == GROUP {
                return self.alter_group_settings(name, &changes, validate_only).await;
            }
            // The tool for reassignments sets and removes throttles. A reassignment copies nothing, so it keeps to any rate.
            let is_throttle = |(_, name, value): &Change| {
                THROTTLES.contains(&name.as_str())
                    && value.as_ref().is_none_or(|rate| rate.is_empty() || rate.parse::<u64>().is_ok())
            };
            if kind == BROKER && !changes.is_empty() && changes.iter().all(is_throttle) {
                return Ok(());
            }
            if kind != TOPIC {
                return Err(KafkaError::new(
                    Code::InvalidRequest,
                    "only the configurations of topics and groups can be altered through the Kafka protocol; for broker \
                     settings, see `magnetar admin brokers`",
                ));
            }
            let topic = self.described(name, Operation::AlterConfigs, Duration::ZERO).await?.name;
            let (mut own, inherited) = self.policies_of(&topic).await?;
            // A tool sends the unchanged settings of a topic again, which an earlier release may have accepted.
            let current = magnetar_broker_topic::policies::cleanup::stored(&own);
            for (_, name, value) in &changes {
                if let Some(value) = value.as_ref().filter(|value| current.get(name) != Some(value)) {
                    self.check_in_sync(&topic, name, value).await?;
                }
            }
            let change = |own: &mut Map<String, Value>| {
                settings::change(own, inherited, |configs| {
                    changes.iter().try_for_each(|change| apply(configs, change.clone()))?;
                    settings::check_remote_storage(configs, self.service.tier.as_deref())
                })
            };
            let mut outcome = change(&mut own);
            if outcome.is_ok() && !validate_only {
                // Each attempt starts from the record that it replaces, so that no concurrent change is lost.
                self.service.store.update_topic_policies(&topic, |own| outcome = change(own)).await?;
                self.service.confirm_policies().await?;
            }
            outcome
        };
        self.audited("AlterConfigs", name, alter).await
    }
}

fn apply(configs: &mut Configs, (operation, name, value): Change) -> Result<(), KafkaError> {
    let (Setting { default, .. }, kind) = settings::known(&name)?;
    let had = configs.remove(&name).unwrap_or_else(|| default.into());
    let value = match (operation, value, kind) {
        (DELETE, ..) => return Ok(()),
        (SET, Some(value), _) => value,
        (APPEND | SUBTRACT, Some(value), Kind::List(_)) => {
            let others =
                settings::items(&had).filter(|item| settings::items(&value).all(|named| named != *item));
            Vec::from_iter(others.chain(settings::items(&value).filter(|_| operation == APPEND))).join(",")
        }
        _ => {
            return Err(KafkaError::new(
                Code::InvalidConfig,
                format!(
                    "invalid operation on {name}: use DELETE, SET with a value, or APPEND or SUBTRACT with \
                     a value on a list setting"
                ),
            ));
        }
    };
    settings::check(&name, &value)?;
    configs.insert(name, value);
    Ok(())
}
