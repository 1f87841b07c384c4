//! Re-replication: finds lost bookies, copies what they held to others, and drains bookies that are to be
//! removed.
//!
//! Runs in every bookie's process ([`AutoRecovery`]), with BookKeeper's keys and records, so that Apache's
//! auditors and workers can take part. Decisions are made by plain state machines and functions ([`audit`],
//! [`plan`], [`jobs`]). A bookie is never removed from a ledger's record before another one holds its entries
//! durably, and an error never means that there is nothing to copy.

pub mod audit;
mod auditor;
mod copy;
mod damaged_entries;
pub mod drain;
pub mod holdings;
mod integrity;
pub mod jobs;
mod metrics;
pub mod names;
mod once;
pub mod plan;
mod queue;
pub mod readmission;
pub mod rejoin;
mod repair;
mod session;
mod share;
mod status;
mod walk;
mod worker;

pub use self::damaged_entries::Damaged;
pub use self::metrics::Metrics;
pub use self::once::copy_marked;
pub use self::status::{Status, status};
#[expect(deprecated, reason = "released paths")]
pub use crate::compat::pace;

use self::audit::AuditSettings;
use self::auditor::Auditor;
use self::damaged_entries::DamageRepair;
use self::integrity::Integrity;
use self::queue::Queue;
use self::session::Session;
use self::worker::Worker;
use crate::client::Client;
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_common::shutdown::Signal;
use magnetar_proto_bookkeeper::BookieId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// After the metadata store failed.
const RETRY: Duration = Duration::from_secs(2);
/// Time's worth that may be copied at once: one window of entries need not wait for itself.
const COPY_BURST: Duration = Duration::from_millis(250);
/// An interval at which the request to drain this bookie is checked at the latest.
const WISH_INTERVAL: Duration = Duration::from_secs(30);

/// Settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How long a bookie may be away before its copies count as lost. Default 5 min; the cluster's
    /// `lostBookieRecoveryDelay` wins. Less restores copies sooner, and copies more when machines restart.
    pub lost_bookie_delay: Duration,
    /// Between two looks of the auditor through all ledgers. Default 1 h.
    pub audit_interval: Duration,
    /// How long the writer of an open ledger has to leave a lost bookie by itself before its ledger is taken from it,
    /// if there are bookies for its next one.
    /// Default 30 s.
    pub open_ledger_grace: Duration,
    /// Bytes a second that this process copies at most. Default 64 MiB; 0: no limit.
    pub copy_bytes_per_second: u64,
    /// Between two comparisons of what this bookie holds with the metadata. Default 24 h; zero: never.
    pub integrity_interval: Duration,
    /// How long locks and the auditor's office outlive a process that vanished. Default 30 s.
    pub lease_ttl: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            lost_bookie_delay: Duration::from_secs(300),
            audit_interval: Duration::from_secs(3600),
            open_ledger_grace: Duration::from_secs(30),
            copy_bytes_per_second: 64 << 20,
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

/// The auditor's candidate, the worker and the integrity check of one process. Dropping it stops them like a crash: what
/// they held ends with its lease.
pub struct AutoRecovery {
    metrics: Arc<Metrics>,
    draining: watch::Receiver<bool>,
    stop: Signal,
    tasks: JoinSet<()>,
}

impl AutoRecovery {
    /// Starts all of it for the bookie `me`, which should be serving. Must be called within a tokio runtime.
    /// `damaged` tells which entries the bookie itself has found damaged.
    #[magnetar_common::boxed]
    pub async fn start(
        client: Client,
        me: BookieId,
        settings: Settings,
        damaged: Damaged,
    ) -> Result<Self, MetadataError> {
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
                retry: RETRY,
            },
        };
        let mut worker = Worker::new(&client, queue.clone(), me.clone(), metrics.clone(), &settings);
        let stop = Signal::new();
        let mut tasks = JoinSet::new();
        let stopped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = auditor.run() => {}
                () = stopped.given() => {}
            }
            auditor.session.end().await;
        });
        let stopped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = worker.run() => {}
                () = stopped.given() => {}
            }
            worker.session.end().await;
        });
        let (wish, draining) = watch::channel(false);
        let (watching, bookie, stopped) = (client.clone(), me.clone(), stop.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = follow_wish(&watching, &bookie, &wish) => {}
                () = stopped.given() => {}
            }
        });
        let damage_repair = DamageRepair {
            client: client.clone(),
            me: me.clone(),
            metrics: metrics.clone(),
            limiter: Mutex::new(settings.limiter()),
            damaged,
        };
        let stopped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = damage_repair.run() => {}
                () = stopped.given() => {}
            }
        });
        if !settings.integrity_interval.is_zero() {
            let (interval, metrics) = (settings.integrity_interval, metrics.clone());
            let integrity = Integrity { client, queue, me, metrics, interval };
            let stopped = stop.clone();
            tasks.spawn(async move {
                tokio::select! {
                    () = integrity.run() => {}
                    () = stopped.given() => {}
                }
            });
        }
        Ok(Self { metrics, draining, stop, tasks })
    }

    /// The figures, which may be read at any time.
    pub fn metrics(&self) -> Arc<Metrics> {
        self.metrics.clone()
    }

    /// Whether an operator wants this bookie drained: then it should refuse ordinary adds.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.clone()
    }

    /// Stops working, and lets others go on at once.
    pub async fn stop(mut self) {
        self.stop.give();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Follows the request to drain this bookie. An error changes nothing.
async fn follow_wish(client: &Client, me: &BookieId, wish: &watch::Sender<bool>) {
    let (store, clock, key) = (client.metadata_store(), &client.env().clock, layout::draining(me));
    loop {
        let mut watch = store.watch(&key);
        loop {
            match store.get(&key).await {
                Ok(value) => drop(wish.send_replace(value.is_some())),
                Err(error) => tracing::debug!(%error, "whether this bookie is to be emptied cannot be read"),
            }
            tokio::select! {
                event = watch.next() => if event.is_none() { break },
                () = clock.sleep(WISH_INTERVAL) => {}
            }
        }
        clock.sleep(RETRY).await;
    }
}
