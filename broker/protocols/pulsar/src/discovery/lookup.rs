//! Handles topic lookups, partition metadata requests, and listings of a namespace's topics.

use bytes::Bytes;
use magnetar_broker_cluster::lookup::{Located, LookupOptions};
use magnetar_broker_core::transactions::{STATE_TOPIC, check_cluster, is_state_topic};
use magnetar_broker_metadata::namespace::topic_list;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api;
use magnetar_proto_pulsar::api::command_get_topics_of_namespace::Mode;

use crate::connection::context::{Context, RequestPermit};
use crate::outbound::frames::encoded;
use crate::wire::codes::for_lookup;
use crate::wire::error::PulsarError;

impl Context {
    pub(crate) fn on_partition_metadata(
        &self,
        request_permit: RequestPermit,
        command: api::CommandPartitionedTopicMetadata,
    ) {
        let context = self.clone();
        self.spawn(request_permit, async move {
            let outcome = context.partitions(&command).await;
            context.send(partitions_response(command.request_id, outcome));
        });
    }

    async fn partitions(&self, command: &api::CommandPartitionedTopicMetadata) -> Result<u32, PulsarError> {
        let topic: TopicName = command.topic.parse()?;
        let _lookup = self.service.begin_lookup().await?.ok_or_else(too_many)?;
        if is_state_topic(&topic) && topic.partition().is_none() {
            // The client would otherwise wait for the coordinators on a broker that has none.
            check_cluster(&self.service)?;
            STATE_TOPIC.create(&self.service).await?;
            return Ok(STATE_TOPIC.read_count(&self.service).await?);
        }
        Ok(self.service.topics.partitions_for_use(&topic, command.metadata_auto_creation_enabled()).await?)
    }

    pub(crate) fn on_lookup(&self, request_permit: RequestPermit, command: api::CommandLookupTopic) {
        let context = self.clone();
        self.spawn(request_permit, async move {
            let outcome = context.locate(&command).await;
            // `proxy_through_service_url` can reach only this broker, so it is set only for a single broker
            // that advertises a loopback address.
            let ownership = &context.service.ownership;
            let through_proxy = !ownership.is_shared() && context.service.config.advertises_loopback();
            context.send(lookup_response(command.request_id, outcome, through_proxy));
        });
    }

    async fn locate(&self, command: &api::CommandLookupTopic) -> Result<Located, PulsarError> {
        let topic: TopicName = command.topic.parse()?;
        let listener = command.advertised_listener_name.as_deref();
        let asked = LookupOptions { authoritative: command.authoritative(), listener };
        let _lookup = self.service.begin_lookup().await?.ok_or_else(too_many)?;
        Ok(self.service.locate(&topic, asked).await?)
    }

    pub(crate) fn on_get_topics_of_namespace(
        &self,
        request_permit: RequestPermit,
        command: api::CommandGetTopicsOfNamespace,
    ) {
        let context = self.clone();
        self.spawn(request_permit, async move {
            match context.list_topics(&command).await {
                Ok(frame) => context.outbound.send_encoded(frame),
                Err(error) => context.send_error(command.request_id, error),
            }
        });
    }

    /// Lists a namespace's topics, and returns the response as an encoded frame.
    async fn list_topics(&self, command: &api::CommandGetTopicsOfNamespace) -> Result<Bytes, PulsarError> {
        let namespace: NamespaceName = command.namespace.parse()?;
        let mut non_persistent = Vec::new();
        if command.mode() != Mode::Persistent {
            let listed = self.service.non_persistent_topics(&namespace).await;
            non_persistent = listed.map_err(|error| PulsarError::not_ready(error.to_string()))?;
        }
        if command.mode() == Mode::NonPersistent {
            return Ok(topics_frame(command, non_persistent.iter()).into());
        }
        let command = command.clone();
        let encode = move |stored: &[TopicName]| topics_frame(&command, stored.iter().chain(&non_persistent));
        Ok(self.service.listings.list_topics(&namespace, encode).await?)
    }
}

fn topics_frame<'a>(
    command: &api::CommandGetTopicsOfNamespace,
    topics: impl Iterator<Item = &'a TopicName>,
) -> Vec<u8> {
    let mut topics: Vec<_> = topics.filter(|topic| !topic_list::is_system(topic)).collect();
    let pattern = command.topics_pattern.as_deref().and_then(topic_list::compile);
    if let Some(pattern) = &pattern {
        topics.retain(|topic| topic_list::matches(pattern, topic));
    }
    let hash = topic_list::hash(topics.iter().copied());
    let changed = command.topics_hash.as_deref() != Some(hash.as_str());
    let response = api::CommandGetTopicsOfNamespaceResponse {
        request_id: command.request_id,
        topics: topics.iter().filter(|_| changed).map(|topic| topic.as_str().to_owned()).collect(),
        filtered: Some(pattern.is_some()),
        topics_hash: Some(hash),
        changed: Some(changed),
    };
    encoded(response)
}

fn too_many() -> PulsarError {
    let text = "too many concurrent lookups on this broker (see maxConcurrentLookupRequest); retry later";
    PulsarError::new(api::ServerError::TooManyRequests, text)
}

pub(crate) fn partitions_response(
    request_id: u64,
    outcome: Result<u32, PulsarError>,
) -> api::CommandPartitionedTopicMetadataResponse {
    use api::command_partitioned_topic_metadata_response::LookupType;
    let mut response = api::CommandPartitionedTopicMetadataResponse { request_id, ..Default::default() };
    match outcome {
        Ok(partitions) => {
            response.partitions = Some(partitions);
            response.response = Some(LookupType::Success as i32);
        }
        Err(error) => {
            response.response = Some(LookupType::Failed as i32);
            response.error = Some(for_lookup(error.code) as i32);
            response.message = Some(error.message);
        }
    }
    response
}

/// Builds a lookup response: `Connect` with the topic's owner, `Redirect` with the broker to ask next, or
/// `Failed`.
pub(crate) fn lookup_response(
    request_id: u64,
    outcome: Result<Located, PulsarError>,
    through_proxy: bool,
) -> api::CommandLookupTopicResponse {
    use api::command_lookup_topic_response::LookupType;
    let mut response = api::CommandLookupTopicResponse { request_id, ..Default::default() };
    match outcome {
        Ok(Located::Ask { broker, authoritative }) => {
            response.broker_service_url = Some(broker.broker_url);
            response.broker_service_url_tls = broker.broker_url_tls;
            response.response = Some(LookupType::Redirect as i32);
            response.authoritative = Some(authoritative);
        }
        Ok(Located::Serves(owner)) => {
            response.broker_service_url = Some(owner.broker_url);
            response.broker_service_url_tls = owner.broker_url_tls;
            response.response = Some(LookupType::Connect as i32);
            response.authoritative = Some(true);
            response.proxy_through_service_url = Some(through_proxy);
        }
        Err(error) => {
            response.response = Some(LookupType::Failed as i32);
            response.error = Some(for_lookup(error.code) as i32);
            response.message = Some(error.message);
        }
    }
    response
}
