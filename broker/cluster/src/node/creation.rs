//! Checks the permission to create a topic by using it.

use magnetar_broker_metadata::access::{Caller, Denied, Permission};
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_common::topic_name::TopicName;

use super::Node;

impl Node {
    /// Fails if using the topic would create it, and the caller may not do that.
    #[magnetar_common::boxed]
    pub async fn check_creation(&self, caller: &Caller, topic: &TopicName) -> Result<(), Denied> {
        let whole = topic.whole();
        let permission = Permission::creation_by_use(&whole);
        if self.access.allows(caller, &permission).await? {
            return Ok(());
        }
        match self.topics.partitions_for_use(&whole, false).await {
            Err(LoadError::Store(error)) => return Err(error.into()),
            Err(LoadError::NotFound(_)) => {}
            // The topic exists, or its use reports the obstacle.
            _ => return Ok(()),
        }
        if self.store.scalable(&whole.scalable()).await?.is_some()
            || matches!(self.topics.allows_auto_creation(&whole).await, Ok(false))
        {
            return Ok(());
        }
        self.access.check(caller, &permission).await
    }
}
