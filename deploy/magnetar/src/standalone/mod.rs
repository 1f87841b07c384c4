//! Runs the whole system in one process: an embedded metadata store, bookies and a broker, connected by
//! in-memory pipes.
//!
//! `magnetar standalone` calls this module. It starts the components in order, waits, and stops them in
//! reverse order, without depending on their internals.

mod bookies;
mod copied;
mod data_dir;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use magnetar_bookie::{Bookie, FatalError};
use magnetar_broker_metadata::config::{BrokerConfig, TlsPorts};
use magnetar_broker_metadata::namespace::cluster_name;
use magnetar_broker_server::{Broker, Protocols, Stores};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::identity::AuthConfig;
use magnetar_common::metadata::{EmbeddedStore, SharedMetadata};
use magnetar_common::net::{AllowedHosts, PrivateNetwork};
use magnetar_common::{Environment, migration};
use magnetar_ledger::replication::Settings;
use magnetar_tools::signals::StopSignals;
use tokio::task::JoinSet;

use self::copied::RunningMarker;
use self::data_dir::DataDir;
use crate::bookie::recovery::Recovery;
use crate::security::Logins;

/// Timeout for the broker's shutdown, whose own steps are limited to 3.5 s in total. Together with
/// `BOOKIES_STOP_MAX` it stays below the documented shutdown time of five seconds.
const BROKER_STOP_MAX: Duration = Duration::from_millis(3_600);
const BOOKIES_STOP_MAX: Duration = Duration::from_millis(1_200);

/// Number of replicas of each entry, if at least that many bookies run.
const WRITE_QUORUM: u32 = 3;

/// The user-configurable settings of a standalone.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) data_dir: PathBuf,
    pub(crate) bind: IpAddr,
    pub(crate) broker_port: u16,
    pub(crate) http_port: u16,
    /// Number of bookies. `None` means the number that the data directory already has, or one for a new
    /// directory.
    pub(crate) bookies: Option<u32>,
    /// Whether empty or missing directories of known bookies are taken for replaced disks.
    pub(crate) readmits: bool,
    pub(crate) buffers: crate::broker::BufferSizes,
    pub(crate) advertise: Option<String>,
    pub(crate) cluster: String,
    pub(crate) tls: Option<TlsPorts>,
    pub(crate) protocols: Protocols,
    pub(crate) metrics_objects_max: usize,
    pub(crate) otlp_endpoint: Option<crate::traces::Endpoint>,
    pub(crate) object_stores: crate::object_stores::Settings,
    pub(crate) auth: Option<AuthConfig>,
    pub(crate) allowed_hosts: AllowedHosts,
    pub(crate) logins: Logins,
}

/// A running standalone: metadata store, bookies and broker.
pub(crate) struct Standalone {
    broker: Broker,
    bookies: Vec<Bookie>,
    /// The embedded store. `metadata` is the same store behind the generic interface.
    store: EmbeddedStore,
    metadata: SharedMetadata,
    ready_text: String,
    /// The repair tasks of each bookie. Unfinished work resumes at the next start.
    recoveries: Vec<Recovery>,
    /// Holds the lock on the data directory until shutdown is complete.
    data_dir: DataDir,
    marker: RunningMarker,
}

impl Standalone {
    /// Starts the metadata store, then the bookies concurrently, then the broker. Clients can connect once
    /// this returns. After an error the process should exit; the next start recovers the started components
    /// as after a crash.
    pub(crate) async fn start(config: Config) -> anyhow::Result<Self> {
        let data_dir = DataDir::open(&config.data_dir, config.bookies)?;
        let env = Environment::system();
        let object_stores = config.object_stores.connect(&env.clock)?;
        // Loopback sockets would cost system calls for each message and would let every local user read the
        // ledgers.
        let bookie_env = Environment { network: Arc::new(PrivateNetwork::default()), ..env.clone() };
        let marker = RunningMarker::read(&config.data_dir);
        let storage = async {
            let store = EmbeddedStore::open(&data_dir.metadata())
                .context("cannot open the embedded metadata store")?;
            let metadata: SharedMetadata = Arc::new(store.clone());
            // An old release knows only the file, so that must refuse it before the data is migrated.
            data_dir.record(FormatVersion::PREVIOUS)?;
            migration::run(&metadata).await?;
            let count = match config.bookies {
                Some(count) => count,
                None => bookies::known(&data_dir, &metadata).await?.max(1),
            };
            let bookies = bookies::start(count, config.readmits, &data_dir, &metadata, &bookie_env).await?;
            let ledgers =
                magnetar_ledger::Client::new(metadata.clone(), bookie_env, Default::default()).await;
            let ledgers = ledgers.context("cannot start the ledger client")?;
            marker.check_copy(&metadata, &ledgers).await?;
            anyhow::Ok((store, metadata, count, bookies, ledgers))
        };
        let (store, metadata, count, bookies, ledgers) =
            storage.await.map_err(|error| marker.explain(error))?;
        marker.write();
        // Backups and the ids of topics tell systems apart by their instance id.
        magnetar_common::cluster::initialize(&metadata, &*env.random)
            .await
            .context("cannot initialize the cluster in the metadata store")?;
        data_dir.record(format_version::read(&metadata).await?)?;

        // No other process shares this metadata, so the cluster name stored at the first start takes
        // precedence.
        let cluster =
            cluster_name(&metadata, &config.cluster).await.context("cannot read the cluster name")?;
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
            auth: config.auth,
            allowed_hosts: config.allowed_hosts,
            groups_claim: config.logins.groups_claim,
            principal_rules: config.logins.principal_rules,
            secret_keys: config.logins.secret_keys,
            sign_on: config.logins.sign_on,
            metrics_objects_max: config.metrics_objects_max,
            ..config.buffers.broker_config()
        };
        let mut recoveries = Vec::new();
        for bookie in &bookies {
            recoveries.push(Recovery::start(ledgers.clone(), bookie, Some(Settings::default())).await?);
        }
        let tier = object_stores.register(&metadata).await?;
        let stores = Stores { metadata: metadata.clone(), ledgers, tier };
        let broker = Broker::start(broker_config, config.protocols, stores, env)
            .await
            .context("cannot start the broker")?;
        if let Some(endpoint) = config.otlp_endpoint {
            crate::traces::export(&broker, endpoint);
        }
        let ready_text = crate::broker::get_ready(&broker, "standalone", config.logins.first_user).await?;
        Ok(Self { broker, bookies, store, metadata, ready_text, recoveries, data_dir, marker })
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    pub(crate) fn store(&self) -> &EmbeddedStore {
        &self.store
    }

    /// Returns the text of [`crate::broker::get_ready`].
    pub(crate) fn ready_text(&self) -> &str {
        &self.ready_text
    }

    /// Serves until a stop signal arrives, then shuts down gracefully. Returns an error if a bookie becomes
    /// unable to store entries durably; the next start replays its journal.
    pub(crate) async fn serve(self, mut signals: StopSignals) -> anyhow::Result<()> {
        let failure = tokio::select! {
            () = signals.received() => None,
            failure = first_failure(&self.bookies) => Some(failure),
            never = self.follow_format_version() => match never {},
            lost = self.store.lost() => anyhow::bail!("{lost}"),
        };
        if let Some((bookie, error)) = failure {
            anyhow::bail!("bookie {bookie}: {error}; check its disk, then restart");
        }
        signals.exit_on_second_signal();
        tracing::info!("stopping");
        self.stop().await
    }

    /// Records the format version in the data directory when an upgrade is finalised.
    async fn follow_format_version(&self) -> Infallible {
        let mut changes = format_version::changes(&self.metadata);
        loop {
            let record =
                async { anyhow::Ok(self.data_dir.record(format_version::read(&self.metadata).await?)?) };
            if let Err(error) = record.await {
                tracing::warn!(%error, "cannot record the format version in the data directory; the next start does it");
            }
            if changes.next().await.is_none() {
                return std::future::pending().await;
            }
        }
    }

    /// Shuts down the broker, then the bookies, then the metadata store.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        let Self { broker, bookies, store, metadata, ready_text: _, recoveries, data_dir, marker } = self;
        // The embedded store drops their leases when it closes.
        drop(recoveries);
        if tokio::time::timeout(BROKER_STOP_MAX, broker.shutdown()).await.is_err() {
            tracing::warn!(
                "the broker did not shut down in time; its topics will be recovered at the next start"
            );
        }
        let mut stopping = bookies.into_iter().map(Bookie::shutdown).collect::<JoinSet<_>>();
        let stop_all = async {
            while let Some(stopped) = stopping.join_next().await {
                match stopped {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "a bookie did not shut down cleanly; it will replay its journal at the next \
                             start")
                    }
                    Err(error) => {
                        tracing::error!(%error, "the shutdown task of a bookie failed; the bookie will replay its journal at the \
                         next start")
                    }
                }
            }
        };
        if tokio::time::timeout(BOOKIES_STOP_MAX, stop_all).await.is_err() {
            tracing::warn!(
                "the bookies did not flush in time; they will replay their journals at the next start"
            );
        }
        drop((metadata, store));
        marker.remove();
        drop(data_dir);
        Ok(())
    }
}

/// Waits until a bookie fails permanently, and returns its id and the error. Cancel-safe.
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
