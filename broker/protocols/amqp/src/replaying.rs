//! Returns a replayed dead letter to its queue, as the message that it was there.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_core::service::inspection::InspectionError;
use magnetar_broker_message::Expansion;
use magnetar_broker_queue::{LinkEvent, Links, Outcome, REQUEST_TIMEOUT};

use crate::topology::{Overflow, Queue};
use crate::{Amqp, death_headers, message};

impl Amqp {
    /// Publishes an entry with one message to this queue alone. Other queues of its exchange have had their copies.
    pub(crate) async fn replay(&self, queue: &Arc<Queue>, entry: Bytes) -> Result<(), InspectionError> {
        let refused = |rule: &str| InspectionError::Refused(format!("{} {rule}", queue.describe()));
        let settings = &queue.settings;
        if settings.has_length_limit() && settings.overflow != Overflow::Reject {
            // The queue would confirm the message, and then drop or dead-letter another one.
            let ready = self.count(queue).await?.ready;
            if settings.length_max.is_some_and(|length_max| ready >= length_max) {
                return Err(refused("has reached its maximum length; replay the rest when it has room"));
            }
            if settings.bytes_max.is_some() && ready > 0 {
                return Err(refused(
                    "has a size limit and would drop messages; replay the rest when it is empty",
                ));
            }
        }
        let mut links = Links::new(&self.queues());
        links.publish(queue, self.with_original_exchange(queue, entry), None, ());
        let published = async {
            loop {
                if let LinkEvent::Published((), outcome) = links.next().await {
                    return outcome;
                }
            }
        };
        match self.within(REQUEST_TIMEOUT, published).await {
            Some(Outcome::Stored) => Ok(()),
            Some(Outcome::Dropped) => Err(refused("is full; replay the rest when it has room")),
            Some(Outcome::QueueEnded) => Err(refused("was deleted")),
            Some(Outcome::Failed(error)) => Err(InspectionError::Unavailable(error.reason)),
            None => Err(InspectionError::Unavailable(queue.timed_out().reason)),
        }
    }

    fn with_original_exchange(&self, queue: &Queue, entry: Bytes) -> Bytes {
        let decoded = message::decode(&entry, queue.name(), &mut Expansion::largest());
        let [letter] = &decoded.messages[..] else { return entry };
        let headers = letter.decoded_properties().headers().unwrap_or_default();
        match death_headers::as_published(letter, &headers, queue.name()).filter(|_| !letter.is_incomplete())
        {
            Some(original) => original.to_entry(&headers, self.service.clock.unix_ms(), 0),
            None => entry,
        }
    }
}
