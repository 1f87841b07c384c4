//! Terminates a topic, so that it accepts no more messages.

use magnetar_broker_log::managed_ledger::LogChanges;
use magnetar_proto_base::ids::Position;

use crate::actor::Topic;
use crate::cut_off::find_cut_off;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::operation::{OPERATION_TIMEOUT, Operation, Subject};

/// The topic property that marks a terminated topic whose log is kept open for the markers of open transactions.
pub(super) const SEALED_PROPERTY: &str = "magnetar.sealed";

impl Handle {
    /// Terminates the topic, so that it accepts no more messages, and returns the position of its last entry.
    /// The change is durable on return.
    #[magnetar_common::boxed]
    pub async fn terminate(&self) -> Result<Option<Position>, TopicError> {
        self.operate(Subject::Termination, async |operation| {
            let last = operation.terminate().await?;
            let end_producers = operation.step(|topic| {
                topic.publishing.end();
                Ok(())
            });
            end_producers.await.map(|()| last)
        })
        .await
    }
}

impl Operation {
    /// Terminates the topic without notifying its producers, and returns the position of its last entry.
    #[magnetar_common::boxed]
    pub(crate) async fn terminate(&self) -> Result<Option<Position>, TopicError> {
        let is_final = self.step(|topic| Ok(topic.state.log.stored()?.terminated().is_some()));
        if is_final.await? {
            return self.step(|topic| Ok(topic.state.log.last_confirmed())).await;
        }
        self.pause_for_metadata_write().await?;
        let failure = "the topic's last ledger could not be closed";
        let is_sealing = self.until(OPERATION_TIMEOUT, failure, Topic::try_end_log).await?;
        let log = self.record(|topic| topic.state.log_snapshot()).await?;
        let name = self.step(|topic| Ok(topic.state.name.clone())).await?;
        let cut_off = if is_sealing { None } else { find_cut_off(&log, &name).await };
        self.step(move |topic| {
            topic.state.terminated = true;
            topic.state.is_sealing = is_sealing;
            topic.state.cut_off = cut_off;
            topic.meter.set_terminated(true);
            topic.subscriptions.wake();
            Ok(topic.state.log.last_confirmed())
        })
        .await
    }
}

impl Topic {
    /// Records the end of the log once its last ledger is closed. Returns whether it stays open for markers instead.
    fn try_end_log(&mut self) -> Result<Option<bool>, TopicError> {
        let is_sealing = self.state.unstable_from.is_some();
        let ml = self.state.log.stored_mut()?;
        if is_sealing {
            ml.set_property_in_background(SEALED_PROPERTY, Some("true".to_owned()));
        } else if ml.try_close_ledger().map_err(|error| TopicError::Persistence(error.to_string()))? {
            ml.record_termination();
        } else {
            return Ok(None);
        }
        Ok(Some(is_sealing))
    }

    /// Terminates the log of a sealed topic after its last marker.
    pub(crate) fn finish_sealing(&mut self) {
        if self.state.is_sealing
            && self.state.unstable_from.is_none()
            && self.publishing.is_settled()
            && !self.state.operations.has(&Subject::Termination)
        {
            let work = async |operation: Operation| operation.terminate().await.map(drop);
            self.state.start_operation(Subject::Termination, work, Topic::fail_on_error);
        }
    }
}
