//! Applies one change to the subscriptions of several topics.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::TopicName;

use crate::http::error::{AdminError, AdminResult};
use crate::http::targets::TOPICS_AT_A_TIME;

/// The subscriptions of a topic that a change applies to.
pub(crate) enum Selection {
    /// One subscription. The request fails with 404 if none of the topics has it.
    Named(String),
    All,
}

/// Calls `change` for each selected subscription of each topic. A topic that is already in the requested
/// state (the subscription already exists or is already gone) is an error only if no topic was changed, so a
/// partly failed request can be retried. Set `creates` if the change creates a subscription; missing topics
/// are then auto-created where that is allowed.
pub(crate) async fn apply<C, F>(
    service: &Arc<BrokerService>,
    topics: Vec<TopicName>,
    which: Selection,
    creates: bool,
    change: C,
) -> AdminResult<()>
where
    C: Fn(Handle, String) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), TopicError>> + Send + 'static,
{
    let shared = Arc::new((which, change));
    let one = |topic: TopicName| {
        let service = Arc::clone(service);
        let shared = Arc::clone(&shared);
        async move {
            // Creation is requested only for a missing topic, because it checks the partition count, which
            // does not yet include a partition that is being added.
            let is_missing = creates && !service.store.topic_exists(&topic).await?;
            let handle = service.topics.get_or_load(&topic, is_missing).await?;
            if creates {
                service.messaging.count_outside_consumers(&topic, &handle).await;
            }
            Ok::<_, AdminError>(change_topic(handle, &shared.0, &shared.1).await)
        }
    };
    let mut outcomes = stream::iter(topics).map(one).buffer_unordered(TOPICS_AT_A_TIME);
    let mut done = false;
    let mut unchanged = None;
    while let Some(outcome) = outcomes.next().await {
        match outcome? {
            Ok(()) => done = true,
            Err(error @ (TopicError::Exists(_) | TopicError::SubscriptionNotFound(_))) => {
                unchanged = Some(error)
            }
            Err(error) => return Err(error.into()),
        }
    }
    match unchanged {
        Some(error) if !done => Err(error.into()),
        _ => Ok(()),
    }
}

async fn change_topic<C, F>(topic: Handle, which: &Selection, change: &C) -> Result<(), TopicError>
where
    C: Fn(Handle, String) -> F + Sync,
    F: Future<Output = Result<(), TopicError>> + Send,
{
    match which {
        Selection::Named(name) => change(topic, name.clone()).await,
        Selection::All => {
            for name in topic.subscriptions().await? {
                change(topic.clone(), name).await?;
            }
            Ok(())
        }
    }
}
