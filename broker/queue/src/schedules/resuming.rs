//! Resumes the parked messages of a schedule log.

use std::sync::Arc;

use magnetar_broker_metadata::access::StoredCaller;

use super::held::Held;
use super::log_of;
use super::releasing::{Log, acks_of, unavailable};
use crate::commits::Commit;
use crate::error::QueueError;

impl Log {
    /// Replaces the entries of the messages that are parked, or would be when they are due. A message whose sender still must
    /// not send it becomes the administrator's. The caller holds `turn` alone.
    pub(super) async fn resume(
        &self,
        messages: &[&Held],
        administrator: &StoredCaller,
    ) -> Result<(), QueueError> {
        let service = &self.layer.service;
        let mut positions = Vec::new();
        let mut successors = Vec::new();
        for held in messages {
            let new_sender = self.lost_access(held).await?.map(|_| administrator);
            if held.is_parked() || new_sender.is_some() {
                positions.push(held.position);
                successors.push(held.resumed(new_sender, service.clock.unix_ms()));
            }
        }
        if positions.is_empty() {
            return Ok(());
        }
        let count = positions.len();
        let key = self.consumer_key().await?;
        let commit =
            Commit::begin(Arc::clone(service), None, service.random.next_u64()).await.map_err(unavailable)?;
        self.publish(&log_of(self.name.namespace()), successors, Some(commit.claim())).await?;
        self.topic.ack_in(key, acks_of(positions), commit.claim()).await.map_err(unavailable)?;
        commit.end(true).await.map_err(unavailable)?;
        tracing::info!(topic = %self.name, count, by = administrator.role(), "resumed scheduled messages");
        Ok(())
    }
}
