//! Runs a standalone inside another program. This module is public, so it must never expose an internal type.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;

use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_server::{AmqpPorts, Broker, KafkaConfig, KafkaPort, Protocols, RocketMqSettings};
use tokio::sync::oneshot;

use crate::standalone;

/// Number of worker threads of each standalone. Tests run side by side, so it does not take one for each core.
const THREADS: usize = 2;

/// The stack of the thread that starts the standalone, which is as large as that of a program's main thread.
const STACK_BYTES: usize = 8 << 20;

/// The whole system in this process, for the tests of an application.
///
/// It serves every protocol on a free port of the loopback address, without authentication. It has its own threads, so a
/// test may use blocking clients or any async runtime. Several may run at once. Dropping it stops it.
///
/// ```
/// let directory = tempfile::tempdir()?;
/// let magnetar = magnetar::Standalone::start(directory.path())?;
/// println!("Pulsar clients connect to {}", magnetar.pulsar_url());
/// println!("Kafka clients connect to {}", magnetar.kafka_address());
/// magnetar.stop()?;
/// # std::io::Result::Ok(())
/// ```
#[derive(Debug)]
pub struct Standalone {
    addresses: Addresses,
    /// The thread that runs the standalone, and the sender whose drop stops it.
    running: Option<(JoinHandle<anyhow::Result<()>>, oneshot::Sender<()>)>,
}

#[derive(Debug)]
struct Addresses {
    pulsar: String,
    http: String,
    kafka: String,
    amqp: String,
    rocketmq: String,
}

impl Standalone {
    /// Starts a standalone with the data in `directory`, which is created if it is missing. Clients can connect when
    /// this returns.
    pub fn start(directory: &Path) -> io::Result<Standalone> {
        let config = config(directory);
        let (started, addresses) = mpsc::channel();
        let (stop, stopping) = oneshot::channel();
        let thread = std::thread::Builder::new().name("magnetar".into()).stack_size(STACK_BYTES);
        let thread = thread.spawn(move || run(config, started, stopping))?;
        match addresses.recv() {
            Ok(addresses) => Ok(Standalone { addresses, running: Some((thread, stop)) }),
            Err(_) => Err(join(thread).expect_err("the thread ends without addresses only after an error")),
        }
    }

    /// Returns the service URL for Pulsar's clients, as `pulsar://host:port`.
    pub fn pulsar_url(&self) -> &str {
        &self.addresses.pulsar
    }

    /// Returns the URL of the admin API and the console, as `http://host:port`.
    pub fn http_url(&self) -> &str {
        &self.addresses.http
    }

    /// Returns the bootstrap address for Kafka's clients, as `host:port`.
    pub fn kafka_address(&self) -> &str {
        &self.addresses.kafka
    }

    /// Returns the address for AMQP clients, as `host:port`.
    pub fn amqp_address(&self) -> &str {
        &self.addresses.amqp
    }

    /// Returns the name server's address for RocketMQ's clients, as `host:port`.
    pub fn rocketmq_address(&self) -> &str {
        &self.addresses.rocketmq
    }

    /// Stops the standalone, closes its ports, and frees its directory for another start.
    pub fn stop(mut self) -> io::Result<()> {
        self.stop_once()
    }

    fn stop_once(&mut self) -> io::Result<()> {
        let Some((thread, stop)) = self.running.take() else { return Ok(()) };
        drop(stop);
        join(thread)
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        if let Err(error) = self.stop_once() {
            tracing::warn!(%error, "the embedded standalone did not stop cleanly");
        }
    }
}

/// Runs a standalone until `stopping` resolves. The end of its runtime removes every task that it has started.
fn run(
    config: standalone::Config,
    started: mpsc::Sender<Addresses>,
    stopping: oneshot::Receiver<()>,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build()?;
    runtime.block_on(Box::pin(async {
        let standalone = standalone::Standalone::start(config).await?;
        let _ = started.send(Addresses::of(standalone.broker()));
        let _ = stopping.await;
        let store = standalone.store().clone();
        let stopped = standalone.stop().await;
        store.close().await;
        stopped
    }))
}

fn join(thread: JoinHandle<anyhow::Result<()>>) -> io::Result<()> {
    match thread.join() {
        Ok(result) => result.map_err(|error| io::Error::other(format!("{error:#}"))),
        Err(_) => Err(io::Error::other("the thread of the standalone has panicked")),
    }
}

impl Addresses {
    fn of(broker: &Broker) -> Addresses {
        Addresses {
            pulsar: format!("pulsar://{}", broker.broker_addr()),
            http: format!("http://{}", broker.http_addr()),
            kafka: plain(broker.kafka_addresses()),
            amqp: plain(broker.amqp_addresses()),
            rocketmq: plain(broker.rocketmq_addresses()),
        }
    }
}

fn config(directory: &Path) -> standalone::Config {
    let kafka = KafkaConfig {
        port: Some(KafkaPort { number: 0, advertise: None }),
        tls_port: None,
        namespace: "public/default".parse().expect("the name of the default namespace is valid"),
        partitions: 1,
    };
    standalone::Config {
        data_dir: directory.to_owned(),
        bind: Ipv4Addr::LOCALHOST.into(),
        broker_port: 0,
        http_port: 0,
        bookies: None,
        readmits: false,
        buffers: Default::default(),
        advertise: None,
        cluster: BrokerConfig::default().cluster,
        tls: None,
        protocols: Protocols {
            kafka: Some(kafka),
            amqp: AmqpPorts { plain: Some(0), tls: None },
            openwire: Default::default(),
            rocketmq: RocketMqSettings { port: Some(0), ..RocketMqSettings::default() },
        },
        metrics_objects_max: BrokerConfig::default().metrics_objects_max,
        otlp_endpoint: None,
        object_stores: Default::default(),
        auth: None,
        allowed_hosts: Default::default(),
        logins: Default::default(),
    }
}

fn plain([address, _with_tls]: [Option<String>; 2]) -> String {
    address.expect("every protocol has a port without TLS")
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn agent() -> ureq::Agent {
        ureq::Agent::config_builder().proxy(None).build().into()
    }

    fn tenant_url(magnetar: &Standalone) -> String {
        format!("{}/admin/v2/tenants/shop", magnetar.http_url())
    }

    #[test]
    fn embedded_standalones_are_separate_and_keep_their_data() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let first = Standalone::start(directories[0].path()).unwrap();
        let second = Standalone::start(directories[1].path()).unwrap();
        let pulsar = first.pulsar_url().trim_start_matches("pulsar://");
        for address in [pulsar, first.kafka_address(), first.amqp_address(), first.rocketmq_address()] {
            TcpStream::connect(address).unwrap();
        }
        let tenant = serde_json::json!({ "allowedClusters": ["standalone"] });
        agent().put(tenant_url(&first)).send_json(tenant).unwrap();
        assert!(matches!(agent().get(tenant_url(&second)).call(), Err(ureq::Error::StatusCode(404))));
        assert!(Standalone::start(directories[0].path()).is_err(), "the directory is in use");
        first.stop().unwrap();

        let again = Standalone::start(directories[0].path()).unwrap();
        agent().get(tenant_url(&again)).call().unwrap();
    }

    #[tokio::test]
    async fn a_dropped_standalone_frees_its_directory_in_an_async_test_too() {
        let directory = tempfile::tempdir().unwrap();
        drop(Standalone::start(directory.path()).unwrap());
        Standalone::start(directory.path()).unwrap().stop().unwrap();
    }
}
