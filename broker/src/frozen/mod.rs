//! Keeps the released form of the items that the product has changed, and of the items whose signatures mention them.
//!
//! A type with public fields or variants is a frozen copy with conversions. Any other type wraps the product's. This
//! module must never implement a behaviour itself: every method converts its arguments and calls the product.

mod access;
mod broker;
mod browse;
mod client;
mod config;
mod errors;
mod handle;
mod opening;
mod outbound;
mod ownership;
mod policies;
mod policy_sources;
mod registries;
mod requests;
mod service;
mod store;

use std::ops::Deref;
use std::sync::Arc;

pub use access::*;
pub use broker::*;
pub use browse::*;
pub use client::*;
pub use config::*;
pub use errors::*;
pub use handle::*;
pub use opening::*;
pub use outbound::*;
pub use ownership::*;
pub use policies::*;
pub use policy_sources::*;
pub use registries::*;
pub use requests::*;
pub use service::*;
pub use store::*;

/// The product's counterparts of the frozen items.
mod inner {
    pub(super) use magnetar_broker_admin::router;
    pub(super) use magnetar_broker_core::access::{Access, Denied, Permission, REPLICATION};
    pub(super) use magnetar_broker_core::config::BrokerConfig;
    pub(super) use magnetar_broker_core::loading::{LoadTopic, TopicRegistry, follow_policies, follow_with};
    pub(super) use magnetar_broker_core::lookup::Ownership;
    pub(super) use magnetar_broker_core::namespace::{
        LoadError, NamespaceStore, StoreError, TopicFeeds, bootstrap, cluster_name,
    };
    pub(super) use magnetar_broker_core::ownership::{Boundaries, BundleError, Cluster};
    pub(super) use magnetar_broker_core::policies::PolicyCache;
    pub(super) use magnetar_broker_core::schemas::SchemaRegistry;
    pub(super) use magnetar_broker_core::service::BrokerService;
    pub(super) use magnetar_broker_pulsar::outbound::Outbound;
    pub(super) use magnetar_broker_server::{Broker, StartError};
    pub(super) use magnetar_broker_topic::policies::{Ceilings, PolicySource, TopicPolicies};
    pub(super) use magnetar_broker_topic::{
        AccessMode, AckWaiter, AddProducer, Backlog, Client, DeadLetterWriter, Handle, InProcess, Publish,
        SeekTarget, StartPosition, Subscribe, SubscriptionType, TopicEnv, TopicError, TopicEvent, open,
    };
}

/// A trait object of the release that implements the product's trait, or the other way round.
struct Adapter<T: ?Sized>(Arc<T>);

fn adapt<T: ?Sized>(object: Arc<T>) -> Arc<Adapter<T>> {
    Arc::new(Adapter(object))
}

/// A value that belongs to a larger one, and that keeps the larger one alive.
pub struct Part<T>(Box<dyn AsRef<T> + Send + Sync>);

struct Field<Whole, T>(Arc<Whole>, fn(&Whole) -> &T);

impl<Whole, T> AsRef<T> for Field<Whole, T> {
    fn as_ref(&self) -> &T {
        (self.1)(&self.0)
    }
}

impl<T: 'static> Part<T> {
    fn of<Whole: Send + Sync + 'static>(whole: &Arc<Whole>, get: fn(&Whole) -> &T) -> Self {
        Part(Box::new(Field(Arc::clone(whole), get)))
    }
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).as_ref()
    }
}
