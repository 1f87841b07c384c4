//! Runs scalable topics: serves their layouts to clients, executes splits and merges, manages their consumer
//! groups, and scales them automatically.
//!
//! A topic's controller is the broker that owns the bundle of the topic's name. It processes [`Request`]s one
//! at a time, and sends `Order`s to the owners of the segments, which are ordinary topics. Having a single
//! controller only improves performance and is not needed for safety: every step is a compare-and-set on the
//! topic's record, and any broker can finish a change that the record lists as pending.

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
mod supervisor;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use magnetar_broker_cluster::node::Node;

pub use feed::{LayoutFeed, follow_records};
use futures::FutureExt;
use futures::future::BoxFuture;
pub use groups::{MemberUpdate, Membership};
pub use keeper::run_maintenance;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::features::Controller;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_metadata::scalable::{Layout, Properties, Record};
use magnetar_common::topic_name::{Form, TopicName};
pub use orders::{ORDER, Order, Start, carry_out, order, order_all};
pub use requests::{REQUEST, Request, request, serve};
pub use supervisor::ResumeOperations;

/// A broker's in-memory state for scalable topics. An unused topic has no entry.
#[derive(Default)]
pub struct Scalable {
    pub feeds: feed::Feeds,
    pub groups: groups::Groups,
    locks: control::TopicLocks,
    review_requests: keeper::ReviewRequests,
    changed_records: supervisor::ChangedRecords,
}

impl Scalable {
    pub fn of(service: &BrokerService) -> &Scalable {
        service.features.state()
    }
}

/// The controller as the deletion of a namespace calls it.
pub struct Deletions;

impl Controller for Deletions {
    fn delete<'a>(
        &self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<(), CallError>> {
        if topic.form() == Form::Segment {
            order(service, topic, &Order::Delete).boxed()
        } else {
            request(service, topic, Request::Delete { force: true }).boxed()
        }
    }
}

/// Creates a scalable topic by writing its record. The segments are created on first use. Any broker may call
/// this.
#[magnetar_common::boxed]
pub async fn create(
    node: &Node,
    topic: &TopicName,
    segments: u32,
    properties: Properties,
) -> Result<(), LoadError> {
    let now_ms = node.clock.unix_ms();
    let layout = Layout::new(segments, now_ms).map_err(StoreError::from)?;
    node.store.check_topic_limit_for(topic, segments).await?;
    Ok(node.store.create_scalable(topic, &Record::new(layout, properties, now_ms)).await?)
}
