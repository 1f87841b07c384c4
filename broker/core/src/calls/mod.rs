//! Carries a protocol's typed calls to other brokers, and follows a topic to its owner.
//!
//! A protocol defines its [`Contract`]. A broker opens one tunnel for it to each other broker, which all its clients share.
//! A request either gets one event as its answer, or opens a link with commands and events until one side closes it.
//! A tunnel must never retry: when it breaks, its callers decide what to repeat.

mod client;
mod packet;
mod server;
#[cfg(test)]
mod tests;
mod wire;

use std::time::Duration;

use bytes::Bytes;
use magnetar_common::backoff::Backoff;
use magnetar_common::topic_name::TopicName;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::client::{Broken, RemoteLink, Tunnel, Tunnels};
pub use self::packet::{Encoding, Packet};
pub use self::server::{EventSender, Served, serve};
use crate::client::ClientError;
use crate::namespace::Owner;
use crate::service::BrokerService;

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

impl BrokerService {
    /// Calls `attempt` with the topic's owner, which is `None` for this broker. While `has_moved` is true for the error, the
    /// topic is looked up again, until the delays add up to `timeout`.
    pub async fn at_owner<T, E: From<ClientError>, F: Future<Output = Result<T, E>>>(
        &self,
        topic: &TopicName,
        timeout: Duration,
        has_moved: fn(&E) -> bool,
        mut attempt: impl FnMut(Option<Owner>) -> F,
    ) -> Result<T, E> {
        let mut backoff = FOLLOW_BACKOFF;
        let mut waited = Duration::ZERO;
        loop {
            let target = if waited.is_zero() {
                self.likely_relay_target(topic).await
            } else {
                self.relay_target(topic).await
            };
            let outcome = match target {
                Ok(owner) => attempt(owner).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Err(error) if has_moved(&error) && waited < timeout => self.forget_relay_target(topic),
                done => return done,
            }
            let delay = backoff.after_failure();
            waited += delay;
            self.clock.sleep(delay).await;
        }
    }
}
