//! Implements a minimal Pulsar client: lookups, producers with batching and pipelining, and consumers with
//! flow control.
//!
//! `magnetar client` and `magnetar perf` use it. The client relies only on the public protocol and must work
//! against any Pulsar broker. A lost connection is returned as an error, and the caller decides whether to reconnect.

mod batcher;
mod chunks;
mod connection;
mod consumer;
mod entry;
mod error;
mod lookup;
mod producer;
mod retry;
mod transport;
mod url;

#[cfg(test)]
mod scripted_tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magnetar_common::Environment;
use magnetar_common::identity::CredentialsFrom;
use magnetar_proto_pulsar::api::command_lookup_topic_response::LookupType;
use magnetar_tools::login::Login;
use tokio::sync::Mutex;

pub use self::batcher::{Batching, Message};
use self::connection::Connection;
pub use self::consumer::{Consumer, SubType, Subscribe};
pub use self::entry::{Decoded, Received};
pub use self::error::ClientError;
pub use self::producer::{Producer, Receipt};
pub use self::retry::Retry;
use self::transport::Transport;
use self::url::{Scheme, ServiceUrl};

/// The key of a pooled connection: the address to connect to and, if that is a proxy, the broker behind it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Route {
    dial: String,
    proxied_broker: Option<String>,
}

/// A client of one cluster; cheap to clone. Connections are opened on first use and closed when their last
/// user is dropped.
#[derive(Clone)]
pub struct Client {
    env: Environment,
    service: ServiceUrl,
    /// Index of the service URL's address that is tried first, because it was the last to respond.
    preferred: Arc<AtomicUsize>,
    transport: Arc<Transport>,
    credentials: CredentialsFrom,
    connections: Arc<Mutex<HashMap<Route, Connection>>>,
}

impl Client {
    /// Creates a client for the cluster at `service_url` (`pulsar://host:6650`) without connecting yet.
    pub fn new(service_url: &str, login: &Login, env: Environment) -> anyhow::Result<Self> {
        let service: ServiceUrl = service_url.parse()?;
        let transport = Arc::new(Transport::new(service.scheme, env.network.clone(), login)?);
        Ok(Self {
            env,
            service,
            preferred: Arc::default(),
            transport,
            credentials: login.credentials(),
            connections: Arc::default(),
        })
    }

    /// Returns a retry policy that gives up when an outage has lasted for `timeout`.
    pub fn retry(&self, timeout: Duration) -> Retry {
        Retry::new(self.env.clock.clone(), timeout)
    }

    /// Closes all QUIC connections. Call this before the process exits; otherwise brokers keep them until
    /// they time out.
    pub async fn close(&self) {
        self.transport.close().await;
    }

    /// Returns the names of a topic's partitions, or the topic's own name if it is not partitioned. The
    /// request may make the broker create the topic.
    pub async fn partitions(&self, topic: &str) -> Result<Vec<String>, ClientError> {
        let connection = self.connection(self.service_route().await?).await?;
        let count = lookup::partitions(&connection, topic).await?;
        if count == 0 {
            return Ok(vec![topic.to_owned()]);
        }
        Ok((0..count).map(|number| format!("{topic}-partition-{number}")).collect())
    }

    /// Creates a producer on one topic or partition.
    pub async fn producer<T>(&self, topic: &str, batching: Batching) -> Result<Producer<T>, ClientError> {
        let connection = self.connection_to(topic).await?;
        Producer::create(connection, self.env.clock.clone(), topic, batching).await
    }

    /// Subscribes to one topic or partition.
    pub async fn consumer(&self, subscribe: Subscribe) -> Result<Consumer, ClientError> {
        let connection = self.connection_to(&subscribe.topic).await?;
        Consumer::subscribe(connection, subscribe).await
    }

    /// Returns the route to an address of the service URL that accepts a connection.
    async fn service_route(&self) -> Result<Route, ClientError> {
        let addresses = self.service.addresses();
        let mut untried = addresses.len();
        loop {
            let index = self.preferred.load(Ordering::Relaxed);
            let route = Route { dial: addresses[index].clone(), proxied_broker: None };
            let Err(error) = self.connection(route.clone()).await else { return Ok(route) };
            self.preferred.store((index + 1) % addresses.len(), Ordering::Relaxed);
            untried -= 1;
            if untried == 0 || !error.is_unavailable() {
                return Err(error);
            }
        }
    }

    /// Looks up `topic` and returns a connection to the broker that serves it.
    async fn connection_to(&self, topic: &str) -> Result<Connection, ClientError> {
        let service = self.service_route().await?;
        let mut route = service.clone();
        let mut authoritative = false;
        for _ in 0..lookup::REDIRECTS_MAX {
            let connection = self.connection(route.clone()).await?;
            let (broker, response) =
                lookup::lookup(&connection, topic, authoritative, self.service.scheme).await?;
            route = if response.proxy_through_service_url() {
                Route { dial: service.dial.clone(), proxied_broker: Some(broker) }
            } else {
                Route { dial: broker, proxied_broker: None }
            };
            if response.response() == LookupType::Connect {
                // Over QUIC each producer and consumer gets its own stream, which avoids head-of-line
                // blocking between them.
                return match self.service.scheme {
                    Scheme::Quic => self.open(&route).await,
                    Scheme::Plain | Scheme::Tls => self.connection(route).await,
                };
            }
            authoritative = response.authoritative();
        }
        Err(ClientError::Redirected(topic.to_owned()))
    }

    async fn open(&self, route: &Route) -> Result<Connection, ClientError> {
        Connection::open(&self.transport, &self.credentials, &route.dial, route.proxied_broker.as_deref())
            .await
    }

    async fn connection(&self, route: Route) -> Result<Connection, ClientError> {
        let mut connections = self.connections.lock().await;
        if let Some(connection) = connections.get(&route).filter(|connection| connection.closed().is_none()) {
            return Ok(connection.clone());
        }
        let connection = self.open(&route).await?;
        connections.insert(route, connection.clone());
        Ok(connection)
    }
}
