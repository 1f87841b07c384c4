//! Keeps requests that write to the metadata store out of the topic's task while that store is unavailable. The task
//! serves no client while it waits for such a write.

use magnetar_common::layout;

use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;

impl Handle {
    /// Checks that the metadata store responds, if the caller's next request `will_write` to it. An outage that begins
    /// after the check still holds up the topic.
    pub(crate) async fn check_metadata_store(
        &self,
        will_write: impl FnOnce(&Topic) -> bool + Send + 'static,
    ) -> Result<(), TopicError> {
        let target = self.run_sync(move |topic| {
            if !topic.base.log.is_stored() || !will_write(&*topic) {
                return Ok(None);
            }
            let key = layout::managed_ledger(topic.base.log.stored()?.name());
            Ok(Some((topic.base.env.managed_ledgers.metadata.clone(), key)))
        });
        let Some((metadata, key)) = target.await? else { return Ok(()) };
        metadata.get(&key).await.map_err(|error| TopicError::Metadata(error.to_string()))?;
        Ok(())
    }
}
