//! The requests of Kafka's admin client. Each is sent once.

use kacrab_protocol::generated::create_topics_request::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequestData,
};
use kacrab_protocol::generated::create_topics_response::CreateTopicsResponseData;
use kacrab_protocol::generated::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsRequestData, DeleteRecordsTopic,
};
use kacrab_protocol::generated::delete_records_response::DeleteRecordsResponseData;
use kacrab_protocol::generated::delete_topics_request::DeleteTopicsRequestData;
use kacrab_protocol::generated::delete_topics_response::DeleteTopicsResponseData;
use kacrab_protocol::generated::describe_configs_request::{
    DescribeConfigsRequestData, DescribeConfigsResource,
};
use kacrab_protocol::generated::describe_configs_response::DescribeConfigsResponseData;
use kacrab_protocol::generated::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequestData,
};
use kacrab_protocol::generated::incremental_alter_configs_response::IncrementalAlterConfigsResponseData;
use magnetar_proto_kafka::{Api, Code, text};
use magnetar_test_history::{Change, Outcome, RequestId};

use super::{Connection, only, succeeded};
use crate::clients::{Context, Retry};
use crate::plan::{CompactionPlan, TopicId};

/// Kafka's codes for a topic as a resource, and for a setting that was made on the topic.
const TOPIC_RESOURCE: i8 = 2;
const SET_ON_TOPIC: i8 = 1;
/// The offset that DeleteRecords takes for the end of a partition.
const HIGH_WATERMARK: i64 = -1;
const TIMEOUT_MS: i32 = 20_000;

/// Creates the topic with its settings, unless it exists.
pub(in crate::clients) async fn create_topic(context: &Context, topic: TopicId) -> Result<(), Retry> {
    let plan = &context.plan.topics[topic];
    let setting = |(name, value)| CreatableTopicConfig {
        name: text(name),
        value: Some(text(value)),
        ..Default::default()
    };
    let topic = CreatableTopic {
        name: text(plan.path()),
        num_partitions: plan.partitions as i32,
        replication_factor: 1,
        configs: plan.kafka_settings().into_iter().map(setting).collect(),
        ..Default::default()
    };
    let request =
        CreateTopicsRequestData { topics: vec![topic], timeout_ms: TIMEOUT_MS, ..Default::default() };
    let write = CreateTopicsRequestData::write;
    let read = CreateTopicsResponseData::read;
    let mut connection = Connection::to_any_broker(context).await?;
    let error_code =
        only(connection.request(Api::CreateTopics, &request, write, read).await?.topics)?.error_code;
    if error_code == Code::TopicAlreadyExists.code() { Ok(()) } else { succeeded(error_code) }
}

pub(in crate::clients) async fn alter_settings(
    context: &Context,
    topic: TopicId,
    settings: &[(&str, String)],
) -> Result<(), Retry> {
    let set = |(name, value): &(&str, String)| AlterableConfig {
        name: text(*name),
        value: Some(text(value)),
        ..Default::default()
    };
    let resource = AlterConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: text(context.plan.topics[topic].path()),
        configs: settings.iter().map(set).collect(),
        ..Default::default()
    };
    let request = IncrementalAlterConfigsRequestData { resources: vec![resource], ..Default::default() };
    let write = IncrementalAlterConfigsRequestData::write;
    let read = IncrementalAlterConfigsResponseData::read;
    let mut connection = Connection::to_any_broker(context).await?;
    succeeded(
        only(connection.request(Api::IncrementalAlterConfigs, &request, write, read).await?.responses)?
            .error_code,
    )
}

/// Returns the value of a setting if it was made on the topic.
pub(in crate::clients) async fn read_setting(
    context: &Context,
    topic: TopicId,
    name: &str,
) -> Result<Option<i64>, Retry> {
    let resource = DescribeConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: text(context.plan.topics[topic].path()),
        configuration_keys: Some(vec![text(name)]),
        ..Default::default()
    };
    let request = DescribeConfigsRequestData { resources: vec![resource], ..Default::default() };
    let write = DescribeConfigsRequestData::write;
    let read = DescribeConfigsResponseData::read;
    let mut connection = Connection::to_any_broker(context).await?;
    let result = only(connection.request(Api::DescribeConfigs, &request, write, read).await?.results)?;
    succeeded(result.error_code)?;
    let setting = only(result.configs)?;
    Ok(setting
        .value
        .filter(|_| setting.config_source == SET_ON_TOPIC)
        .and_then(|value| value.as_str().parse().ok()))
}

/// Deletes the topic, and records a success as the response to `deletion`.
pub(in crate::clients) async fn delete_topic(context: &Context, topic: TopicId, deletion: RequestId) {
    let topic_names = vec![text(context.plan.topics[topic].path())];
    let request = DeleteTopicsRequestData { topic_names, timeout_ms: TIMEOUT_MS, ..Default::default() };
    let write = DeleteTopicsRequestData::write;
    let read = DeleteTopicsResponseData::read;
    let deleted = async {
        let mut connection = Connection::to_any_broker(context).await?;
        succeeded(
            only(connection.request(Api::DeleteTopics, &request, write, read).await?.responses)?.error_code,
        )
    };
    if deleted.await.is_ok() {
        context.history.answer(deletion, Outcome::Applied);
    }
}

pub(in crate::clients) async fn delete_records(context: &Context, topic: TopicId, partition: u32) {
    // A topic that is only compacted must refuse the request, unless it has just been recreated without its settings.
    let is_recreated = context.plan.is_recreated(topic);
    let refuses =
        matches!(context.plan.topics[topic].compaction, CompactionPlan::Kafka { deletes: false, .. });
    let deletion = (is_recreated || !refuses)
        .then(|| context.history.request(Change::DeleteRecords { topic, partition }));
    let name = context.plan.topics[topic].path();
    let records = DeleteRecordsPartition {
        partition_index: partition as i32,
        offset: HIGH_WATERMARK,
        ..Default::default()
    };
    let topics =
        vec![DeleteRecordsTopic { name: text(&name), partitions: vec![records], ..Default::default() }];
    let request = DeleteRecordsRequestData { topics, timeout_ms: TIMEOUT_MS, ..Default::default() };
    let write = DeleteRecordsRequestData::write;
    let read = DeleteRecordsResponseData::read;
    let deleted = async {
        let mut leader = Connection::to_leader(context, topic, partition).await?;
        let response = leader.request(Api::DeleteRecords, &request, write, read).await?;
        succeeded(only(only(response.topics)?.partitions)?.error_code)
    };
    if let (Ok(()), Some(deletion)) = (deleted.await, deletion) {
        context.history.answer(deletion, Outcome::Applied);
    }
}
