//! Runs a standalone inside another program. This module is public, so it must never expose an internal type.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use magnetar_broker_core::config::BrokerConfig;
use magnetar_broker_server::{AmqpPorts, KafkaConfig, KafkaPort, Protocols, RocketMqSettings};

use crate::standalone;

/// The whole system in this process, for the tests of an application.
///
/// It serves every protocol on a free port of the loopback address, without authentication. Several may run at once.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> std::io::Result<()> {
/// let directory = tempfile::tempdir()?;
/// let magnetar = magnetar::Standalone::start(directory.path()).await?;
/// println!("Pulsar clients connect to {}", magnetar.pulsar_url());
/// println!("Kafka clients connect to {}", magnetar.kafka_address());
/// magnetar.stop().await
/// # }
/// ```
pub struct Standalone(standalone::Standalone);

impl Standalone {
    /// Starts a standalone with the data in `directory`, which is created if it is missing. Clients can connect when
    /// this returns. It needs a tokio runtime with the IO and time drivers, which must keep running while clients wait.
    pub async fn start(directory: &Path) -> io::Result<Standalone> {
        let kafka = KafkaConfig {
            port: Some(KafkaPort { number: 0, advertise: None }),
            tls_port: None,
            namespace: "public/default".parse().expect("the name of the default namespace is valid"),
            partitions: 1,
        };
        let config = standalone::Config {
            data_dir: directory.to_owned(),
            bind: Ipv4Addr::LOCALHOST.into(),
            broker_port: 0,
            http_port: 0,
            bookies: None,
            readmits: false,
            advertise: None,
            cluster: BrokerConfig::default().cluster,
            tls: None,
            protocols: Protocols {
                kafka: Some(kafka),
                amqp: AmqpPorts { plain: Some(0), tls: None },
                rocketmq: RocketMqSettings { port: Some(0), ..RocketMqSettings::default() },
            },
            otlp_endpoint: None,
            object_stores: Default::default(),
            auth: None,
        };
        Box::pin(standalone::Standalone::start(config)).await.map(Standalone).map_err(io_error)
    }

    /// Returns the service URL for Pulsar's clients, as `pulsar://host:port`.
    pub fn pulsar_url(&self) -> String {
        format!("pulsar://{}", self.0.broker().broker_addr())
    }

    /// Returns the URL of the admin API and the console, as `http://host:port`.
    pub fn http_url(&self) -> String {
        format!("http://{}", self.0.broker().http_addr())
    }

    /// Returns the bootstrap address for Kafka's clients, as `host:port`.
    pub fn kafka_address(&self) -> String {
        plain(self.0.broker().kafka_addresses())
    }

    /// Returns the address for AMQP clients, as `host:port`.
    pub fn amqp_address(&self) -> String {
        plain(self.0.broker().amqp_addresses())
    }

    /// Returns the name server's address for RocketMQ's clients, as `host:port`.
    pub fn rocketmq_address(&self) -> String {
        plain(self.0.broker().rocketmq_addresses())
    }

    /// Stops the standalone and frees its directory for another start. Without this call, its ports stay open until the
    /// runtime ends.
    pub async fn stop(self) -> io::Result<()> {
        self.0.stop().await.map_err(io_error)
    }
}

fn plain([address, _with_tls]: [Option<String>; 2]) -> String {
    address.expect("every protocol has a port without TLS")
}

fn io_error(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    /// Sends a request about a tenant, and returns whether it succeeded.
    async fn succeeds(magnetar: &Standalone, creates: bool) -> bool {
        let url = format!("{}/admin/v2/tenants/shop", magnetar.http_url());
        let send = move || {
            let agent = ureq::Agent::from(ureq::Agent::config_builder().proxy(None).build());
            if creates {
                agent.put(url).send_json(serde_json::json!({ "allowedClusters": ["standalone"] }))
            } else {
                agent.get(url).call()
            }
        };
        magnetar_common::runtime::spawn_blocking(send).await.unwrap().is_ok()
    }

    #[tokio::test]
    async fn embedded_standalones_are_separate_and_keep_their_data() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let first = Standalone::start(directories[0].path()).await.unwrap();
        let second = Standalone::start(directories[1].path()).await.unwrap();
        let pulsar = first.pulsar_url().replace("pulsar://", "");
        for address in [pulsar, first.kafka_address(), first.amqp_address(), first.rocketmq_address()] {
            TcpStream::connect(address).await.unwrap();
        }
        assert!(succeeds(&first, true).await);
        assert!(!succeeds(&second, false).await);
        assert!(Standalone::start(directories[0].path()).await.is_err(), "the directory is in use");
        first.stop().await.unwrap();
        second.stop().await.unwrap();

        let again = Standalone::start(directories[0].path()).await.unwrap();
        assert!(succeeds(&again, false).await);
        again.stop().await.unwrap();
    }
}
