//! Implements a minimal Pulsar client: lookups, producers with batching and pipelining, and consumers with
//! flow control.
//!
//! `magnetar client` and `magnetar perf` use it. The client relies only on the public protocol and must work
//! against any Pulsar broker. It does not reconnect: a lost connection is returned to the caller as an error.

mod batcher;
mod connection;
mod consumer;
mod error;
mod lookup;
mod producer;
mod transport;
mod url;

#[cfg(test)]
mod scripted_tests;

use std::collections::HashMap;
use std::sync::Arc;

use magnetar_common::Environment;
use magnetar_common::identity::CredentialsFrom;
use tokio::sync::Mutex;

pub(crate) use self::batcher::{Batching, Message};
use self::connection::Connection;
pub(crate) use self::consumer::{Consumer, Entry, SubType, Subscribe};
pub(crate) use self::error::ClientError;
pub(crate) use self::producer::{Producer, Receipt};
use self::transport::Transport;
use self::url::{Scheme, ServiceUrl};
use crate::login::Login;

/// The key of a pooled connection: the address to connect to and, if that is a proxy, the broker behind it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Route {
    dial: String,
    proxied_broker: Option<String>,
}

/// A client of one cluster; cheap to clone. Connections are opened on first use and closed when their last
/// user is dropped.
#[derive(Clone)]
pub(crate) struct Client {
    env: Environment,
    service: ServiceUrl,
    transport: Arc<Transport>,
    credentials: CredentialsFrom,
    connections: Arc<Mutex<HashMap<Route, Connection>>>,
}

impl Client {
    /// Creates a client for the cluster at `service_url` (`pulsar://host:6650`) without connecting yet.
    pub(crate) fn new(service_url: &str, login: &Login, env: Environment) -> anyhow::Result<Self> {
        let service: ServiceUrl = service_url.parse()?;
        let transport = Arc::new(Transport::new(service.scheme, env.network.clone(), login)?);
        Ok(Self { env, service, transport, credentials: login.credentials(), connections: Arc::default() })
    }

    /// Closes all QUIC connections. Call this before the process exits; otherwise brokers keep them until
    /// they time out.
    pub(crate) async fn close(&self) {
        self.transport.close().await;
    }

    /// Returns the names of a topic's partitions, or the topic's own name if it is not partitioned. The
    /// request may make the broker create the topic.
    pub(crate) async fn partitions(&self, topic: &str) -> Result<Vec<String>, ClientError> {
        let connection = self.connection(self.service_route()).await?;
        let count = lookup::partitions(&connection, topic).await?;
        if count == 0 {
            return Ok(vec![topic.to_owned()]);
        }
        Ok((0..count).map(|number| format!("{topic}-partition-{number}")).collect())
    }

    /// Creates a producer on one topic or partition.
    pub(crate) async fn producer<T>(
        &self,
        topic: &str,
        batching: Batching,
    ) -> Result<Producer<T>, ClientError> {
        let connection = self.connection_to(topic).await?;
        Producer::create(connection, self.env.clock.clone(), topic, batching).await
    }

    /// Subscribes to one topic or partition.
    pub(crate) async fn consumer(&self, subscribe: Subscribe) -> Result<Consumer, ClientError> {
        let connection = self.connection_to(&subscribe.topic).await?;
        Consumer::subscribe(connection, subscribe).await
    }

    fn service_route(&self) -> Route {
        Route { dial: self.service.address().to_owned(), proxied_broker: None }
    }

    /// Looks up `topic` and returns a connection to the broker that serves it.
    async fn connection_to(&self, topic: &str) -> Result<Connection, ClientError> {
        let mut route = self.service_route();
        let mut authoritative = false;
        for _ in 0..lookup::REDIRECTS_MAX {
            let connection = self.connection(route.clone()).await?;
            let response = lookup::lookup(&connection, topic, authoritative, self.service.scheme).await?;
            let broker = response.broker.parse::<ServiceUrl>()?.address().to_owned();
            route = if response.through_proxy {
                Route { dial: self.service.address().to_owned(), proxied_broker: Some(broker) }
            } else {
                Route { dial: broker, proxied_broker: None }
            };
            if response.is_final {
                // Over QUIC each producer and consumer gets its own stream, which avoids head-of-line
                // blocking between them.
                return match self.service.scheme {
                    Scheme::Quic => self.open(&route).await,
                    Scheme::Plain | Scheme::Tls => self.connection(route).await,
                };
            }
            authoritative = response.authoritative;
        }
        Err(ClientError::Protocol(format!("the lookup of {topic} was redirected too many times")))
    }

    async fn open(&self, route: &Route) -> Result<Connection, ClientError> {
        Connection::open(&self.transport, &self.credentials, &route.dial, route.proxied_broker.as_deref())
            .await
    }

    async fn connection(&self, route: Route) -> Result<Connection, ClientError> {
        let mut connections = self.connections.lock().await;
        if let Some(connection) = connections.get(&route).filter(|connection| connection.is_open()) {
            return Ok(connection.clone());
        }
        let connection = self.open(&route).await?;
        connections.insert(route, connection.clone());
        Ok(connection)
    }
}
