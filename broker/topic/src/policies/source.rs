//! Where a topic's policies come from.

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_common::topic_name::TopicName;

use super::table::TopicPolicies;

/// Why nothing is known of a topic's policies.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PolicyError {
    /// Another try may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// They must be changed first.
    #[error("{0}")]
    Unusable(String),
}

/// Tells what holds for a topic now.
pub trait PolicySource: Send + Sync + 'static {
    /// Reads the policies. On an error the caller must not act as if none were set.
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>>;

    /// Reports that policies may have changed. Only the deprecated `policies::follow` calls it.
    #[deprecated(note = "use `namespace::PolicyChanges`")]
    fn changed(&self) {}
}

/// The same for every topic; for tests and for topics outside of any namespace.
pub struct Fixed(pub TopicPolicies);

impl PolicySource for Fixed {
    fn of(&self, _: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        std::future::ready(Ok(self.0.clone())).boxed()
    }
}
