//! Returns a replayed dead letter to its queue, as the message that it was there.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_core::service::inspection::InspectionError;
use magnetar_broker_message::Expansion;
use magnetar_broker_queue::forms::{amqp, deaths};
use magnetar_broker_queue::topology::DeclaredQueue;
use magnetar_broker_queue::{Counts, LinkEvent, Links, Outcome, Overflow, REQUEST_TIMEOUT};
use magnetar_proto_pulsar::entry;

use crate::Amqp;

impl Amqp {
    /// Publishes an entry with one message to this queue alone. Other queues of its exchange have had their copies.
    pub(crate) async fn replay(
        &self,
        queue: &Arc<DeclaredQueue>,
        entry: Bytes,
    ) -> Result<(), InspectionError> {
        let refused = |rule: &str| InspectionError::Refused(format!("{} {rule}", queue.describe()));
        let settings = &queue.settings;
        if settings.has_length_limit() && settings.overflow != Overflow::Reject {
            // The queue would confirm the message, and then drop or dead-letter another one.
            let Counts { ready, ready_bytes, .. } = self.count(queue).await?;
            if settings.length_max.is_some_and(|length_max| ready >= length_max) {
                return Err(refused("has reached its maximum length; replay the rest when it has room"));
            }
            let bytes = entry::split(&entry).map_or(entry.len(), |parts| parts.payload.len()) as u64;
            let fits = |bytes_max| ready_bytes.map_or(ready == 0, |used| used + bytes <= bytes_max);
            if !settings.bytes_max.is_none_or(fits) {
                return Err(refused("would exceed its maximum size; replay the rest when it has room"));
            }
        }
        let mut links = Links::new(&self.layer);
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

    fn with_original_exchange(&self, queue: &DeclaredQueue, entry: Bytes) -> Bytes {
        let decoded = amqp::decode(&entry, queue.name(), &mut Expansion::largest());
        let [letter] = &decoded.messages[..] else { return entry };
        let headers = letter.decoded_properties().headers().unwrap_or_default();
        match deaths::as_published(letter, &headers, queue.name()).filter(|_| !letter.is_incomplete()) {
            Some(original) => original.to_entry(&headers, self.service.clock.unix_ms(), 0),
            None => entry,
        }
    }
}
