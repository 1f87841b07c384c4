//! Keeps a topic from appending while a caller outside its task relies on the end of its log.

use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::operation::Subject;

/// A pause of a topic's publishing, which ends when the value is dropped. If the topic closes first, the deferred messages get
/// no receipt.
pub struct PublishingPause(Handle);

impl Handle {
    /// Defers new messages, and returns when those in flight are durable. Other requests go on meanwhile. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn pause_publishing(&self) -> Result<PublishingPause, TopicError> {
        let handle = self.clone();
        self.operate(Subject::Other, async move |operation| {
            operation.pause_publishing().await?;
            let begin = operation.step(|topic| {
                topic.publishing.outside_pauses += 1;
                Ok(())
            });
            begin.await.map(|()| PublishingPause(handle))
        })
        .await
    }
}

impl Drop for PublishingPause {
    fn drop(&mut self) {
        self.0.send(Message::Request(Box::new(|topic: &mut Topic| {
            topic.publishing.outside_pauses -= 1;
            topic.publishing.resume_unless_paused(&mut topic.state);
        })));
    }
}
