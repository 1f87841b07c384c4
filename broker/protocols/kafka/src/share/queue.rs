//! Creates the subscription of a share group on a partition, and chooses the options of its queue.

use std::sync::Arc;

use magnetar_broker_queue::{PullQueue, PullQueues};
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::{Handle, QueueOptions, Why};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;

use super::settings::{ShareGroup, Start};
use crate::context::{Context, OpenPartition};
use crate::error::KafkaError;

#[derive(Default)]
pub(crate) struct Queues(PullQueues);

pub(super) async fn options(
    context: &Context,
    topic: &TopicName,
    name: &str,
    group: &ShareGroup,
) -> Result<QueueOptions, KafkaError> {
    let has_policy =
        context.service.policies.of(topic).await?.dead_letters.of(topic.as_str(), name).is_some();
    Ok(QueueOptions {
        failed_attempts_max: group.failed_attempts_max(has_policy),
        keeps_exhausted: true,
        ..QueueOptions::default()
    })
}

impl Queues {
    /// Returns the group's attachment to a partition, and creates it and the subscription if necessary.
    pub(super) async fn get(
        &self,
        context: &Context,
        opened: &OpenPartition,
        name: &str,
    ) -> Result<Arc<PullQueue>, KafkaError> {
        let prepare = async {
            create_subscription(context, opened, name).await?;
            options(context, &opened.topic, name, &*context.known_share_group(name)?).await
        };
        let key = (opened.topic.clone(), name.to_owned());
        self.0.get(&context.service, key, &opened.handle, "Kafka", prepare).await
    }

    /// Corrects the diagnosis of a subscription whose consumers are a share group's members, which the topic does not see.
    pub(crate) fn explain(&self, topic: &TopicName, group: &str, why: &mut Why) {
        let members = self.0.members(&(topic.clone(), group.to_owned()));
        if members > 0 {
            why.flowing = true;
            why.because = format!("a Kafka share group ({members} members) fetches from the subscription");
        }
    }
}

async fn create_subscription(
    context: &Context,
    opened: &OpenPartition,
    name: &str,
) -> Result<(), KafkaError> {
    let service = &context.service;
    let mut reader = opened.handle.index_reader().await?;
    if let Some(offset) = opened.handle.subscription_index(name).await? {
        return register(&opened.handle, name, offset).await;
    }
    if !service.may_create_subscription(&opened.topic).await? {
        let reason = format!(
            "{} has no subscription {name:?}, and its namespace does not allow auto-creation",
            opened.topic
        );
        return Err(KafkaError::new(Code::TopicAuthorizationFailed, reason));
    }
    service.messaging.count_outside_consumers(&opened.topic, &opened.handle).await;
    let end = reader.bounds().map_or(0, |bounds| bounds.stable);
    // A wrong start would skip records for good, so a copy that may lag behind is not enough.
    let start = match context.current_share_group(name).await?.start() {
        Start::Earliest => 0,
        Start::Latest => u64::MAX,
        Start::SecondsAgo(seconds) => {
            let since_ms = service.clock.unix_ms().saturating_sub(seconds.saturating_mul(1_000));
            reader.first_since(since_ms).await?.map_or(end, |(offset, _)| offset)
        }
    };
    start_at(&opened.handle, name, start).await
}

/// Creates a group's subscription at an offset, or moves it forward to it, and registers the group.
pub(super) async fn start_at(topic: &Handle, name: &str, offset: u64) -> Result<(), KafkaError> {
    if topic.compacted_only_until(offset).await?.is_none() {
        topic.index_reader().await?.advance_subscription(name, offset).await?;
        return register(topic, name, offset).await;
    }
    topic.create_before_compacted(name).await?;
    register(topic, name, offset).await?;
    Ok(topic.reset_to_index(name, offset).await?)
}

/// Registers a group whose next offset is this one. Without a registration, it would hold its records beyond the retention,
/// and skip those that only the compacted ledger has.
async fn register(topic: &Handle, name: &str, offset: u64) -> Result<(), KafkaError> {
    let Err(error) = topic.change_readers(ReaderChange::Add(ReaderKind::ShareGroup, name.into())).await
    else {
        return Ok(());
    };
    if topic.compacted_only_until(0).await?.is_some_and(|first| offset <= first) {
        return Err(error.into());
    }
    tracing::warn!(topic = topic.name(), group = name, %error, "could not register a share group; its next member retries");
    Ok(())
}
