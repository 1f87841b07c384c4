//! Carries all calls between brokers, and follows a topic to its owner.
//!
//! A feature makes a single [`Call`] from [`routes`] or from an [`Endpoint`], and gets an [`Answer`] that is present, absent,
//! refused or unknown. It never builds a URL.
//!
//! A protocol that sends messages defines a [`Contract`] instead. A broker opens one tunnel for it to each other broker, which
//! all its clients share. A request either gets one event as its answer, or opens a link with commands and events until one
//! side closes it. A tunnel must never retry: when it breaks, its callers decide what to repeat.

mod answer;
mod call;
mod client;
mod gather;
pub mod http;
mod owners;
mod packet;
pub mod routes;
mod server;
#[cfg(test)]
mod tests;
pub mod upgrade;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::outages::Reads;
use magnetar_common::backoff::Backoff;
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::TopicName;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::answer::{Answer, CallError, Failure, Verdict};
pub use self::call::{Call, Endpoint};
pub use self::client::{Broken, RemoteLink, Tunnel, Tunnels};
pub use self::gather::Gathered;
use self::http::PeerClient;
use self::owners::KnownOwners;
pub use self::packet::{Encoding, Packet};
pub use self::routes::Route;
pub use self::server::{EventSender, Served, serve};
use crate::loading::TopicRegistry;
use crate::lookup::{Owner, Ownership};
use crate::ownership::Cluster;

/// The backoff before a topic that has moved is looked up again. A planned move takes a few times the first delay.
pub const FOLLOW_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(320));

/// The values that a protocol sends between brokers.
pub trait Contract: Sized + Send + 'static {
    /// The name of the protocol.
    const NAME: &'static str;
    /// The entry of a broker's record whose value is that broker's [`Self::LAYOUT`].
    const ANNOUNCEMENT: &'static str;
    /// The version of the binary encoding, from 2 on. It must grow with every change to a type that is sent, because the
    /// encoding names no fields. Brokers with different versions use JSON.
    const LAYOUT: u8;

    type Request: Message;
    type Command: Message;
    type Event: Message;
    /// The form of a packet that every release understands.
    type Json: Serialize + DeserializeOwned;

    /// Converts a packet. The function may also adjust the payloads that follow it.
    fn to_json(packet: Packet<Self>, payloads: &mut Vec<Bytes>) -> Self::Json;
    fn from_json(json: Self::Json) -> Packet<Self>;
}

/// A value of a contract. Its payloads travel beside its encoding, so they are not copied.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {
    fn payloads(&self) -> Vec<Bytes> {
        Vec::new()
    }

    /// Puts the payloads back into a decoded value. Returns `None` if they do not fit it.
    fn restore(&mut self, _payloads: &[Bytes]) -> Option<()> {
        Some(())
    }
}

/// The command of a contract that has no links.
impl Message for () {}

/// One broker's means of finding and calling the others.
#[derive(magnetar_common::ThreadSafe)]
pub struct Calls {
    pub peers: PeerClient,
    ownership: Arc<dyn Ownership>,
    cluster: Option<Arc<Cluster>>,
    advertised: Owner,
    topics: Arc<TopicRegistry>,
    reads: Reads,
    has_authentication: bool,
    clock: SharedClock,
    owners: KnownOwners,
}

impl Calls {
    pub fn new(
        peers: PeerClient,
        ownership: Arc<dyn Ownership>,
        cluster: Option<Arc<Cluster>>,
        advertised: Owner,
        topics: Arc<TopicRegistry>,
        reads: Reads,
        has_authentication: bool,
    ) -> Self {
        let clock = Arc::clone(&peers.environment.clock);
        let owners = KnownOwners::default();
        Calls { peers, ownership, cluster, advertised, topics, reads, has_authentication, clock, owners }
    }

    /// Calls `attempt` with the topic's owner, which is `None` for this broker. While `has_moved` is true for the error, the
    /// topic is looked up again, until the delays add up to `timeout`.
    pub async fn at_owner<T, E: From<StoreError>, F: Future<Output = Result<T, E>>>(
        &self,
        topic: &TopicName,
        timeout: Duration,
        has_moved: fn(&E) -> bool,
        mut attempt: impl FnMut(Option<Owner>) -> F,
    ) -> Result<T, E> {
        let mut following = Following::for_at_most(timeout);
        let mut owner = self.likely_owner_of(topic).await;
        loop {
            let outcome = match owner {
                Ok(owner) => attempt(owner).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Err(error) if has_moved(&error) && !following.has_ended() => {}
                done => return done,
            }
            following.wait(self, topic).await;
            owner = self.owner_of(topic).await;
        }
    }
}

/// The delays between the lookups of a topic that is moving.
struct Following {
    backoff: Backoff,
    left: Duration,
}

impl Following {
    fn for_at_most(time: Duration) -> Self {
        Following { backoff: FOLLOW_BACKOFF, left: time }
    }

    fn has_ended(&self) -> bool {
        self.left.is_zero()
    }

    async fn wait(&mut self, calls: &Calls, topic: &TopicName) {
        calls.forget_owner(topic);
        let delay = self.backoff.after_failure();
        self.left = self.left.saturating_sub(delay);
        calls.clock.sleep(delay).await;
    }
}
