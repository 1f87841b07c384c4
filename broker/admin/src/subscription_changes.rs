//! One change to subscriptions of several topics.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::TopicName;

use super::error::{AdminError, AdminResult};
use super::targets::TOPICS_AT_A_TIME;

/// Which of a topic's subscriptions are meant.
pub(super) enum Which {
    /// 404 if none of the topics has it.
    Named(String),
    /// Fine if none of the topics has it.
    NamedIfPresent(String),
    All,
}

/// Calls `change` with every topic and the name of each subscription that is meant. A topic that is already as wanted (its
/// subscription exists, or is gone) is no failure as long as another one was not: so a call that failed half way can be repeated.
/// `creates`: the change creates a subscription, and topics that first use may create are created for it.
pub(super) async fn apply<C, F>(
    service: &Arc<BrokerService>,
    topics: Vec<TopicName>,
    which: Which,
    creates: bool,
    change: C,
) -> AdminResult<()>
where
    C: Fn(Handle, String) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), TopicError>> + Send + 'static,
{
    let shared = Arc::new((which, change));
    let one = |topic: TopicName| {
        let (service, shared) = (Arc::clone(service), Arc::clone(&shared));
        async move {
            // Creating checks the number of partitions, which does not include one that is being added.
            let is_missing = creates && !service.store.topic_exists(&topic).await?;
            let handle = service.topics.get_or_load(&topic, is_missing).await?;
            if creates {
                service.count_outside_consumers(&topic, &handle).await;
            }
            Ok::<_, AdminError>(change_topic(handle, &shared.0, &shared.1).await)
        }
    };
    let mut outcomes = stream::iter(topics).map(one).buffer_unordered(TOPICS_AT_A_TIME);
    let (mut done, mut unchanged) = (false, None);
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

async fn change_topic<C, F>(topic: Handle, which: &Which, change: &C) -> Result<(), TopicError>
where
    C: Fn(Handle, String) -> F + Sync,
    F: Future<Output = Result<(), TopicError>> + Send,
{
    match which {
        Which::Named(name) => change(topic, name.clone()).await,
        Which::NamedIfPresent(name) => match change(topic, name.clone()).await {
            Err(TopicError::SubscriptionNotFound(_)) => Ok(()),
            outcome => outcome,
        },
        Which::All => {
            for name in topic.subscriptions().await? {
                change(topic.clone(), name).await?;
            }
            Ok(())
        }
    }
}
