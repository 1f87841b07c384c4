//! The whole system in one process: embedded metadata, bookies and a broker, meeting on pipes in memory.
//!
//! Called by: `magnetar standalone`.
//! Must never know: how any part works; it starts them in order, waits, and stops them in the opposite order.

mod bookies;
mod data_dir;
mod signals;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use magnetar_bookie::{Bookie, FatalError};
use magnetar_broker::config::{BrokerConfig, KafkaConfig, TlsPorts};
use magnetar_broker::namespace::cluster_name;
use magnetar_broker::service::Broker;
use magnetar_common::Environment;
use magnetar_common::identity::AuthConfig;
use magnetar_common::metadata::{EmbeddedStore, SharedMetadata};
use magnetar_common::net::PrivateNetwork;
use tokio::task::{JoinHandle, JoinSet};

use self::data_dir::DataDir;
pub(crate) use self::signals::StopSignals;

/// What each half of the shutdown may take; together below the five seconds that are promised. The broker bounds its own
/// steps, at 3.5 s in all.
const BROKER_STOP_MAX: Duration = Duration::from_millis(3_600);
const BOOKIES_STOP_MAX: Duration = Duration::from_millis(1_200);

/// Copies of an entry, if there are that many bookies.
const WRITE_QUORUM: u32 = 3;

/// What a user may set.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) data_dir: PathBuf,
    pub(crate) bind: IpAddr,
    pub(crate) broker_port: u16,
    pub(crate) http_port: u16,
    /// `None`: as many as the directory has, and one for a new one.
    pub(crate) bookies: Option<u32>,
    pub(crate) advertise: Option<String>,
    pub(crate) cluster: String,
    pub(crate) tls: Option<TlsPorts>,
    pub(crate) kafka: Option<KafkaConfig>,
    pub(crate) auth: Option<AuthConfig>,
}

/// A running system.
pub(crate) struct Standalone {
    broker: Broker,
    bookies: Vec<Bookie>,
    /// Of which `metadata` is the general face.
    store: EmbeddedStore,
    metadata: SharedMetadata,
    ready_line: String,
    /// Gives bookies what they lack; what it does not come to is left to the next start.
    copying: JoinHandle<()>,
    /// Held until the end: the directory is ours.
    data_dir: DataDir,
}

impl Standalone {
    /// Starts metadata, then the bookies side by side, then the broker. When this returns clients are served. After an
    /// error the process should end; what had started is in the state of a crash, which every start can cope with.
    pub(crate) async fn start(config: Config) -> anyhow::Result<Self> {
        let data_dir = DataDir::open(&config.data_dir, config.bookies)?;
        let env = Environment::system();
        // Loopback would cost system calls for each message, and every user of this machine could read the ledgers.
        let of_bookies = Environment { network: Arc::new(PrivateNetwork::default()), ..env.clone() };
        let store = EmbeddedStore::open(&data_dir.metadata()).context("metadata store")?;
        let metadata: SharedMetadata = Arc::new(store.clone());
        let count = match config.bookies {
            Some(count) => count,
            None => bookies::known(&data_dir, &metadata).await?.max(1),
        };
        let bookies = bookies::start(count, &data_dir, &metadata, &of_bookies).await?;

        // Nobody else has this metadata, so the name that the first start gave it is right.
        let cluster = cluster_name(&metadata, &config.cluster).await.context("the cluster's name")?;
        let write_quorum = count.min(WRITE_QUORUM);
        let broker_config = BrokerConfig {
            cluster,
            bind: config.bind,
            broker_port: config.broker_port,
            http_port: config.http_port,
            advertise: config.advertise,
            ensemble: write_quorum,
            write_quorum,
            ack_quorum: write_quorum / 2 + 1,
            tls: config.tls,
            kafka: config.kafka,
            auth: config.auth,
            ..BrokerConfig::default()
        };
        let client_config = magnetar_ledger::ClientConfig::default();
        let ledgers = magnetar_ledger::Client::new(metadata.clone(), of_bookies, client_config)
            .await
            .context("ledger client")?;
        let copying = tokio::spawn(bookies::copy_what_lacks(ledgers.clone()));
        let broker = Broker::start(broker_config, metadata.clone(), ledgers, env).await.context("broker")?;
        let ready_line = format!("magnetar standalone ready {}", crate::broker::addresses(&broker));
        Ok(Self { broker, bookies, store, metadata, ready_line, copying, data_dir })
    }

    /// The line that tells scripts where to connect.
    pub(crate) fn ready_line(&self) -> &str {
        &self.ready_line
    }

    /// Serves until SIGTERM or SIGINT, then stops in order. A bookie that can no longer make entries durable ends the
    /// process with an error: its restart replays the journal.
    pub(crate) async fn serve(self, mut signals: StopSignals) -> anyhow::Result<()> {
        let failure = tokio::select! {
            () = signals.received() => None,
            failure = first_failure(&self.bookies) => Some(failure),
            lost = self.store.lost() => anyhow::bail!("{lost}"),
        };
        if let Some((bookie, error)) = failure {
            anyhow::bail!("bookie {bookie}: {error}: check its disk, then start again");
        }
        signals.end_at_the_next();
        tracing::info!("stopping");
        self.stop().await
    }

    /// Drains the broker, then the bookies, then metadata.
    async fn stop(self) -> anyhow::Result<()> {
        let Self { broker, bookies, store, metadata, ready_line: _, copying, data_dir } = self;
        copying.abort();
        if tokio::time::timeout(BROKER_STOP_MAX, broker.shutdown()).await.is_err() {
            tracing::warn!("the broker did not drain in time; its topics will recover at the next start");
        }
        let mut stopping = bookies.into_iter().map(Bookie::shutdown).collect::<JoinSet<_>>();
        let stop_all = async {
            while let Some(stopped) = stopping.join_next().await {
                match stopped {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "a bookie will replay its journal at the next start")
                    }
                    Err(error) => tracing::error!(%error, "the shutdown of a bookie was cut short"),
                }
            }
        };
        if tokio::time::timeout(BOOKIES_STOP_MAX, stop_all).await.is_err() {
            tracing::warn!(
                "the bookies did not flush in time; they will replay their journals at the next start"
            );
        }
        drop((metadata, store));
        drop(data_dir);
        Ok(())
    }
}

/// The first bookie that failed for good, and why. Cancel-safe.
async fn first_failure(bookies: &[Bookie]) -> (String, FatalError) {
    let mut failures = bookies.iter().map(|bookie| (bookie, Box::pin(bookie.failed()))).collect::<Vec<_>>();
    std::future::poll_fn(|context| {
        for (bookie, failure) in &mut failures {
            if let std::task::Poll::Ready(error) = failure.as_mut().poll(context) {
                return std::task::Poll::Ready((bookie.id().to_string(), error));
            }
        }
        std::task::Poll::Pending
    })
    .await
}
