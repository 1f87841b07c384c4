//! Scalable topics at work: their layouts for clients, their changes, their groups of consumers, and what they do by themselves.
//!
//! A topic's controller is the broker that owns the bundle of its name. It takes [`Request`]s one at a time, and gives
//! `Order`s to the owners of the segments, which are topics like any other. That only one broker is the controller is a matter of
//! speed: every step is a compare-and-set on the topic's record, and any broker can finish what the record says is pending.

mod changes;
mod control;
mod feed;
mod groups;
mod growth;
mod keeper;
mod migration;
mod orders;
mod placement;
mod requests;
mod review;
mod subscriptions;
#[cfg(test)]
mod tests;

use magnetar_common::topic_name::TopicName;

pub use feed::{LayoutFeed, follow_records};
pub use groups::{Membership, Told};
pub use keeper::look_after;
pub use orders::{Order, Start, carry_out, order, order_all};
pub use requests::{Request, request, serve};

use crate::namespace::{LoadError, StoreError};
use crate::scalable::{Layout, Properties, Record};
use crate::service::BrokerService;

/// What a broker holds of scalable topics. Of one that nobody uses: nothing.
#[derive(Default)]
pub struct Scalable {
    pub feeds: feed::Feeds,
    pub groups: groups::Groups,
    turns: control::Turns,
    wanted: keeper::Wanted,
}

/// Writes a new topic's record; the segments appear on first use. Any broker may.
#[magnetar_common::boxed]
pub async fn create(
    service: &BrokerService,
    topic: &TopicName,
    segments: u32,
    properties: Properties,
) -> Result<(), LoadError> {
    let now_ms = service.clock.unix_ms();
    let layout = Layout::new(segments, now_ms).map_err(StoreError::Invalid)?;
    service.store.check_room_for(topic, segments).await?;
    Ok(service.store.create_scalable(topic, &Record::new(layout, properties, now_ms)).await?)
}
