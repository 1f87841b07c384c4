//! Implements re-replication, which detects lost bookies and damaged replicas, restores their entries, and
//! drains bookies that are being decommissioned.
//!
//! [`AutoRecovery`] runs in every bookie process. It uses BookKeeper's metadata keys and formats, so Apache's
//! auditors and replication workers can take part. Sans-IO code makes the decisions ([`audit`], [`plan`],
//! [`jobs`]). A bookie is never removed from a ledger's metadata before another bookie stores its entries
//! durably, and an error is never treated as "nothing to copy".

pub mod audit;
mod auditor;
pub mod census;
pub(crate) mod copy;
mod damage_report;
pub mod drain;
pub mod holdings;
mod integrity;
pub(crate) mod inventory;
pub mod jobs;
pub mod loss;
pub(crate) mod metrics;
pub mod names;
pub mod plan;
pub(crate) mod queue;
pub mod readmission;
pub mod rebalance;
mod repair;
mod session;
mod share;
mod status;
pub mod unlisted;
mod worker;

pub use self::damage_report::DamageReporter;
pub use self::metrics::Metrics;
pub use self::status::{Status, set_paused, status};

use self::audit::AuditSettings;
use self::auditor::Auditor;
use self::integrity::IntegrityCheck;
use self::queue::Queue;
use self::session::Session;
use self::worker::Worker;
use crate::client::Client;
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_common::shutdown::Signal;
use magnetar_proto_bookkeeper::BookieId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay before a retry after a metadata store error.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The burst size of the copy throttle, as time at the configured rate. It lets one window of entries be
/// copied without a delay.
const COPY_BURST: Duration = Duration::from_millis(250);
/// Maximum interval between checks for a request to drain this bookie, in case a watch event is missed.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The auditor moves ledgers at the copy rate divided by this number, because they still have all their replicas.
const MOVE_RATE_DIVISOR: u64 = 4;

/// The settings for re-replication.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Time for which a bookie may be unavailable before its replicas count as lost. Default 5 min; the
    /// cluster's `lostBookieRecoveryDelay` overrides it. A shorter delay restores replicas sooner, but causes
    /// more copying when machines restart.
    pub lost_bookie_delay: Duration,
    /// Interval between the auditor's periodic scans of all ledgers. Default 1 h.
    pub audit_interval: Duration,
    /// Time that the writer of an open ledger gets to replace a lost bookie itself. After that, the worker
    /// fences and recovers the ledger, provided that there are enough bookies for the writer's next ledger.
    /// Default 30 s.
    pub open_ledger_grace: Duration,
    /// Maximum bytes per second that this process copies. Default 64 MiB; 0 means no limit.
    pub copy_bytes_per_second: u64,
    /// Whether this process, while it is the auditor, moves ledgers to bookies that are clearly below their share. Default
    /// true.
    pub auto_rebalance: bool,
    /// A bookie that lacks fewer bytes than this starts no automatic rebalance. Default 1 MiB.
    pub rebalance_bytes_min: u64,
    /// Interval between integrity checks, which compare this bookie's entries with the ledger metadata.
    /// Default 24 h; zero disables the check.
    pub integrity_interval: Duration,
    /// Time to live of the lease for ledger locks and auditor leadership. After a crash, other processes take
    /// over within this time. Default 30 s.
    pub lease_ttl: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            lost_bookie_delay: Duration::from_secs(300),
            audit_interval: Duration::from_secs(3600),
            open_ledger_grace: Duration::from_secs(30),
            copy_bytes_per_second: 64 << 20,
            auto_rebalance: true,
            rebalance_bytes_min: 1 << 20,
            integrity_interval: Duration::from_secs(24 * 3600),
            lease_ttl: Duration::from_secs(30),
        }
    }
}

impl Settings {
    fn limiter(&self) -> RateLimiter {
        RateLimiter::new(self.copy_bytes_per_second, Duration::from_secs(1), COPY_BURST)
    }
}

/// The re-replication tasks of one bookie process: the auditor candidate, the worker and the integrity check.
/// Dropping this value aborts them as a crash would, and their locks are released when the lease expires.
pub struct AutoRecovery {
    metrics: Arc<Metrics>,
    draining: watch::Receiver<bool>,
    stop: Signal,
    tasks: JoinSet<()>,
}

impl AutoRecovery {
    /// Starts the re-replication tasks for the bookie `me`, which should already be serving. Its own damage needs a
    /// [`DamageReporter`] too. Must be called within a tokio runtime.
    #[magnetar_common::boxed]
    pub async fn start(client: Client, me: BookieId, settings: Settings) -> Result<Self, MetadataError> {
        let queue = Queue::new(client.metadata_store().clone());
        queue.prepare().await?;
        let metrics = Arc::new(Metrics::default());
        let mut auditor = Auditor {
            client: client.clone(),
            queue: queue.clone(),
            me: me.clone(),
            session: Session::new(
                client.metadata_store().clone(),
                client.env().clock.clone(),
                settings.lease_ttl,
            ),
            metrics: metrics.clone(),
            settings: AuditSettings {
                delay: settings.lost_bookie_delay,
                interval: settings.audit_interval,
                retry: RETRY_DELAY,
            },
            move_bytes_per_second: settings.copy_bytes_per_second.div_ceil(MOVE_RATE_DIVISOR),
            rebalance_bytes_min: settings.auto_rebalance.then_some(settings.rebalance_bytes_min),
        };
        let mut worker = Worker::new(&client, queue.clone(), me.clone(), metrics.clone(), &settings);
        let stop = Signal::new();
        let mut tasks = JoinSet::new();
        let stopped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = auditor.run() => {}
                () = stopped.triggered() => {}
            }
            auditor.session.end().await;
        });
        let stopped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = worker.run() => {}
                () = stopped.triggered() => {}
            }
            worker.session.end().await;
        });
        let (drain_requested, draining) = watch::channel(false);
        let mut recovery = Self { metrics: metrics.clone(), draining, stop, tasks };
        let watching = client.clone();
        let bookie = me.clone();
        recovery.spawn(async move { watch_drain_request(&watching, &bookie, &drain_requested).await });
        if !settings.integrity_interval.is_zero() {
            let integrity =
                IntegrityCheck { client, queue, me, metrics, interval: settings.integrity_interval };
            recovery.spawn(async move { integrity.run().await });
        }
        Ok(recovery)
    }

    /// Runs a task until it ends or auto-recovery stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stopped.triggered() => {}
            }
        });
    }

    /// Returns the re-replication metrics, which may be read at any time.
    pub fn metrics(&self) -> Arc<Metrics> {
        self.metrics.clone()
    }

    /// Returns a receiver that is true while an operator has requested draining this bookie. The bookie
    /// should then reject ordinary adds.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.clone()
    }

    /// Stops the tasks and revokes their leases, so that other processes can take over immediately.
    pub async fn stop(mut self) {
        self.stop.trigger();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Watches for a request to drain this bookie, and publishes whether one exists. After a read error, the
/// previous value stays in effect.
pub async fn watch_drain_request(client: &Client, me: &BookieId, drain_requested: &watch::Sender<bool>) {
    let store = client.metadata_store();
    let clock = &client.env().clock;
    let key = layout::draining(me);
    loop {
        let mut watch = store.watch(&key);
        loop {
            match store.get(&key).await {
                Ok(value) => drop(drain_requested.send_replace(value.is_some())),
                Err(error) => {
                    tracing::debug!(%error, "could not read whether this bookie is being drained; keeping the previous state and \
                     retrying")
                }
            }
            tokio::select! {
                event = watch.next() => if event.is_none() { break },
                () = clock.sleep(DRAIN_CHECK_INTERVAL) => {}
            }
        }
        clock.sleep(RETRY_DELAY).await;
    }
}
