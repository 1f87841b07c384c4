//! Defines the lookup of the broker that serves a topic. [`crate::ownership`] implements it for a cluster.

use futures::future::BoxFuture;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::TopicName;

/// The URLs at which clients and tools reach a broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// The binary protocol URL, as `pulsar://host:port`.
    pub broker_url: String,
    /// The HTTP URL, as `http://host:port`.
    pub http_url: String,
    /// The binary protocol URL with TLS, as `pulsar+ssl://host:port`.
    pub broker_url_tls: Option<String>,
    /// The HTTPS URL, as `https://host:port`.
    pub http_url_tls: Option<String>,
}

/// The options of a topic lookup.
#[derive(Clone, Copy, Debug, Default)]
pub struct LookupOptions<'a> {
    /// Whether another broker redirected the client here, so that this broker should claim the bundle.
    pub authoritative: bool,
    /// The advertised listener whose addresses the client needs, or `None` for the default addresses.
    pub listener: Option<&'a str>,
}

/// The result of a topic lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Located {
    /// The contained broker serves the topic.
    Serves(Owner),
    /// A redirect to another broker. With `authoritative`, that broker claims the bundle. Otherwise it
    /// chooses the owner.
    Ask { broker: Owner, authoritative: bool },
}

/// Decides which broker serves a topic.
pub trait Ownership: Send + Sync + 'static {
    /// Looks up the broker that serves the topic, and first assigns its bundle if that has no owner. While
    /// the bundle is moving between brokers, waits for a limited time that is well below client timeouts.
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>>;

    /// Returns whether this broker currently serves the topic's bundle. The call is cheap and never blocks.
    fn is_owned(&self, topic: &TopicName) -> bool;

    /// Like [`Self::is_owned`], but stays true while this broker has no lease and knows of no other owner.
    /// Suits statistics and schedules, which must outlast an outage of the metadata store. It permits no change.
    fn is_held(&self, topic: &TopicName) -> bool {
        self.is_owned(topic)
    }

    /// Waits until this broker has finished any handover of the topic's bundle, or until a timeout expires.
    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()>;

    /// Returns a check that the metadata store has named this broker as the topic's owner from this call until
    /// the check is awaited. [`Self::is_owned`] cannot show that, because a broker learns late that its lease
    /// has ended. The default suits a broker that is the only one.
    fn continuity_check<'a>(&'a self, _topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        Box::pin(async { Ok(true) })
    }

    /// Returns the checks that hold while this broker stays the topic's owner, or `None` if the metadata store does not
    /// name this broker as the owner now. The default suits a broker that is the only one.
    fn owner_checks<'a>(
        &'a self,
        _topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<Vec<Op>>, StoreError>> {
        Box::pin(async { Ok(Some(Vec::new())) })
    }

    /// Returns whether other brokers may serve topics too.
    fn is_shared(&self) -> bool;
}

/// The ownership of a standalone broker, which serves every topic.
pub struct SingleBroker(pub Owner);

impl Ownership for SingleBroker {
    fn locate<'a>(
        &'a self,
        _topic: &'a TopicName,
        _asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>> {
        Box::pin(async { Ok(Located::Serves(self.0.clone())) })
    }

    fn is_owned(&self, _topic: &TopicName) -> bool {
        true
    }

    fn settled<'a>(&'a self, _topic: &'a TopicName) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn is_shared(&self) -> bool {
        false
    }
}
