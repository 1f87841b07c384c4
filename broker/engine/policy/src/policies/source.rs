//! Defines the interface through which a topic gets its policies.

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_common::topic_name::TopicName;

use super::table::TopicPolicies;

/// The reason why a topic's policies could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PolicyError {
    /// The policies are temporarily unavailable, and a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The stored policies are invalid or a limit is reached, and an operator must act before a retry can succeed.
    #[error("{0}")]
    Unusable(String),
}

/// A provider of the policies that currently apply to a topic.
pub trait PolicySource: Send + Sync + 'static {
    /// Reads the policies. On an error the caller must not act as if none were set.
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>>;

    /// Fails with `Unusable` if the metadata store or the tenant's quota has no room for another durable subscription.
    fn admit_subscription(&self, _topic: &TopicName) -> BoxFuture<'static, Result<(), PolicyError>> {
        std::future::ready(Ok(())).boxed()
    }
}

/// A policy source that returns the same policies for every topic. Tests and topics outside any namespace use
/// it.
pub struct Fixed(pub TopicPolicies);

impl PolicySource for Fixed {
    fn of(&self, _: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        std::future::ready(Ok(self.0.clone())).boxed()
    }
}
