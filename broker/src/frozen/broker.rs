//! Keeps the released way to start a broker.

use std::net::SocketAddr;
use std::sync::Arc;

use magnetar_broker_server::{Protocols, Stores};
use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;

use super::{BrokerConfig, BrokerService, StartError, inner};

/// A running broker. Dropping it leaves its tasks running; call `Broker::shutdown` to stop them.
pub struct Broker {
    inner: inner::Broker,
    service: Arc<BrokerService>,
}

impl Broker {
    /// Starts a broker: binds its ports, writes the initial metadata if the cluster is new, and begins to
    /// serve. On failure, only that metadata may be left behind.
    pub async fn start(
        config: BrokerConfig,
        metadata: SharedMetadata,
        ledgers: magnetar_ledger::Client,
        environment: Environment,
    ) -> Result<Broker, StartError> {
        let protocols = Protocols { kafka: config.kafka.clone(), ..Protocols::default() };
        let stores = Stores { metadata, ledgers, tier: None };
        let inner = inner::Broker::start(config.clone().into(), protocols, stores, environment).await?;
        Ok(Broker { service: Arc::new(BrokerService::of_running(config, inner.service())), inner })
    }

    /// Returns the local address of the plaintext Pulsar port.
    pub fn broker_addr(&self) -> SocketAddr {
        self.inner.broker_addr()
    }

    /// Returns the local address of the plaintext HTTP port.
    pub fn http_addr(&self) -> SocketAddr {
        self.inner.http_addr()
    }

    /// Returns the `host:port` that is advertised to Kafka clients, without TLS and with TLS.
    pub fn kafka_addresses(&self) -> [Option<String>; 2] {
        self.inner.kafka_addresses()
    }

    pub fn service(&self) -> &Arc<BrokerService> {
        &self.service
    }

    /// Shuts the broker down: stops accepting connections, closes all topics (their clients receive
    /// CLOSE_PRODUCER and CLOSE_CONSUMER, and cursors are flushed), and then closes all connections. Takes
    /// less than 4 s, even if bookies or clients do not respond. A broker in a cluster first hands over its
    /// bundles, while it still accepts connections, and may take 17 s in total.
    pub async fn shutdown(self) {
        self.inner.shutdown().await
    }
}
