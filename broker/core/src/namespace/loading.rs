//! The registry's way to open topics.

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::Conditions;
pub use magnetar_broker_topic::Purpose;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::TopicName;

/// Opens a topic's task: the managed ledger recovered, cursors read. Fences the topic's previous owner.
pub trait LoadTopic: Send + Sync + 'static {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>>;

    /// Loads the topic only if the conditions hold when it is taken over, and fails with [`TopicError::NotFound`] otherwise.
    /// The registry always calls this method. The default suits loaders that store nothing: it ignores the conditions.
    fn load_if(
        &self,
        topic: TopicName,
        purpose: Purpose,
        _conditions: Conditions,
    ) -> BoxFuture<'static, Result<Handle, TopicError>> {
        self.load(topic, purpose)
    }

    /// Called once the topic is in the registry, where changes of policies reach it.
    fn loaded(&self, _topic: TopicName, _handle: Handle) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }
}
