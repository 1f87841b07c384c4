//! Holds this broker's state as a member of a cluster: its bundles, the other brokers, and its background
//! tasks.
//!
//! The lease only determines where clients are sent, because the broker that opens a topic fences its
//! ledgers. Loaded topics therefore stay open while the metadata store is unreachable. If another broker has
//! taken them over, their next write fails, and [`crate::fitness`] finds that out without a write.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_metadata::isolation::Isolation;
use magnetar_broker_metadata::namespace::{NamespaceStore, PoolChoices, StoreError};
use magnetar_common::bundles::BundleRange;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{LeaseId, MetadataError, SharedMetadata};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_common::{Environment, layout};
use magnetar_proto_base::checksum::crc32;
use tokio::sync::{Mutex, MutexGuard, watch};

use super::boundaries::Boundaries;
use super::directory::Directory;
use super::locate::{SEARCH_WAIT_MAX, Searches};
use super::peers::Peers;
use super::probe::Probe;
use super::table::{Bundle, State, Table};
use crate::balance::{BrokerRecord, Condition, Placement};
use crate::loading::TopicRegistry;

/// Number of locks that all bundles share. It also limits the concurrent claims after a broker has died.
const BUNDLE_LOCKS: usize = 512;

/// The settings with which a broker joins a cluster.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The cluster's name, which selects its isolation policies and failure domains.
    pub name: String,
    /// This broker's registration record, which other brokers read.
    pub record: BrokerRecord,
    /// The lease's time to live. A broker that does not renew its lease for this long loses its bundles. etcd
    /// supports whole seconds, with a minimum of 2.
    pub lease: Duration,
}

/// This broker's membership in a cluster, through which it claims, serves and releases bundles.
pub struct Cluster {
    pub(super) metadata: SharedMetadata,
    pub(super) name: String,
    pub(super) clock: SharedClock,
    pub(super) lease: Duration,
    /// This broker's registration record, without load data.
    pub(super) record: BrokerRecord,
    /// This broker's record with its latest measured load, including per-bundle statistics.
    pub(super) reported: parking_lot::Mutex<BrokerRecord>,
    /// The JSON value that this broker writes to the ownership record of each bundle that it owns.
    pub(super) owner_json: Bytes,
    pub(super) boundaries: Boundaries,
    pub(super) table: Table,
    /// The bundles whose claims have no response yet, or never got one.
    pub(super) open_claims: parking_lot::Mutex<BTreeSet<Bundle>>,
    /// The held bundles whose ownership record was found missing, and whose topics have not been checked since.
    pub(super) lapsed: parking_lot::Mutex<BTreeSet<Bundle>>,
    pub(super) directory: Directory,
    pub(super) probe: Probe,
    pub(super) searches: Searches,
    pub(super) placement: parking_lot::Mutex<Placement>,
    /// The pools of all namespaces, with the count of policy changes before they were read.
    pub(super) known_choices: parking_lot::Mutex<Option<(u64, Arc<PoolChoices>)>>,
    /// The lease under which bundles are held, or `None` while no lease is known to be alive.
    pub(super) session: watch::Sender<Option<LeaseId>>,
    /// The last time at which the process was known to be running, in ms on the monotonic clock. After a long
    /// pause, the lease must be verified again.
    pub(super) pulse_ms: AtomicU64,
    /// Whether this broker was the leader at the last election check.
    pub(super) leading: AtomicBool,
    /// This broker's fitness, which its registration announces. It is `None` if nothing monitors the broker.
    pub(super) condition: parking_lot::Mutex<Option<Condition>>,
    /// Whether this broker leaves its work to fitter ones.
    pub(super) is_aside: AtomicBool,
    /// A counter of bundle ownership changes across the cluster.
    pub(super) owners: watch::Sender<u64>,
    /// The signal that this broker is draining and accepts no more bundles.
    pub(super) draining: Signal,
    /// The signal that stops the background tasks and revokes the lease.
    pub(super) stopped: Signal,
    topics: OnceLock<Weak<TopicRegistry>>,
    peers: OnceLock<Arc<dyn Peers>>,
    locks: Vec<Mutex<()>>,
}

impl Cluster {
    /// Joins the cluster by listing the brokers and watching their registrations. This broker owns nothing,
    /// and is unknown to the other brokers, until [`Self::register`] is called.
    pub async fn join(
        metadata: SharedMetadata,
        environment: &Environment,
        settings: ClusterSettings,
    ) -> Result<Arc<Self>, StoreError> {
        let clock = Arc::clone(&environment.clock);
        let owner_json = serde_json::to_vec(&settings.record.bundle_owner()).map_err(|error| {
            StoreError::Invalid(format!("cannot serialize this broker's addresses: {error}"))
        })?;
        Ok(Arc::new(Self {
            boundaries: Boundaries::new(Arc::clone(&metadata)),
            table: Table::default(),
            open_claims: parking_lot::Mutex::default(),
            lapsed: parking_lot::Mutex::default(),
            directory: Directory::follow(Arc::clone(&metadata), Arc::clone(&clock)).await?,
            probe: Probe::new(Arc::clone(&environment.network), Arc::clone(&clock)),
            searches: Searches::new(Arc::clone(&clock), SEARCH_WAIT_MAX),
            placement: parking_lot::Mutex::default(),
            known_choices: parking_lot::Mutex::default(),
            session: watch::Sender::new(None),
            pulse_ms: AtomicU64::new(0),
            leading: AtomicBool::new(false),
            condition: parking_lot::Mutex::default(),
            is_aside: AtomicBool::new(false),
            owners: watch::Sender::new(0),
            draining: Signal::new(),
            stopped: Signal::new(),
            topics: OnceLock::new(),
            peers: OnceLock::new(),
            locks: (0..BUNDLE_LOCKS).map(|_| Mutex::new(())).collect(),
            name: settings.name,
            lease: settings.lease,
            reported: parking_lot::Mutex::new(settings.record.clone()),
            record: settings.record,
            owner_json: owner_json.into(),
            metadata,
            clock,
        }))
    }

    /// Acquires a lease, registers this broker and starts the background tasks. From then on, the broker
    /// claims bundles and loads their topics into `topics`. Returns once the registration is stored.
    pub async fn register(
        self: &Arc<Self>,
        topics: &Arc<TopicRegistry>,
        peers: Arc<dyn Peers>,
    ) -> Result<(), MetadataError> {
        let _ = self.topics.set(Arc::downgrade(topics));
        let _ = self.peers.set(peers);
        let lease = self.metadata.grant_lease(self.lease).await?;
        self.announce(lease.id()).await?;
        self.beat();
        self.session.send_replace(Some(lease.id()));
        let boundaries = self.metadata.watch(layout::LOCAL_POLICIES);
        // Early clients may have filled the cache before the watch started.
        self.boundaries.forget_all();
        let owners = self.metadata.watch(layout::BUNDLE_OWNERS);
        tokio::spawn(Arc::clone(self).keep_session(lease));
        tokio::spawn(Arc::clone(self).follow_changes(boundaries, owners));
        tokio::spawn(Arc::clone(self).run_elections());
        tokio::spawn(Arc::clone(self).keep_reporting());
        tokio::spawn(Arc::clone(self).poll_loads());
        Ok(())
    }

    /// Returns this broker's latest load report, including per-bundle statistics.
    pub fn report(&self) -> BrokerRecord {
        let mut report = self.reported.lock().clone();
        if let Some(condition) = &*self.condition.lock() {
            report.protocols.insert(Condition::ANNOUNCEMENT.into(), serde_json::json!(condition).to_string());
        }
        report
    }

    /// Returns this broker's latest measured load, by which the leader balances.
    pub fn load(&self) -> f64 {
        self.reported.lock().load()
    }

    /// Returns a number that grows whenever a bundle's owner changes anywhere in the cluster.
    pub fn ownership_changes(&self) -> u64 {
        *self.owners.borrow()
    }

    /// Returns the bundle boundaries of the namespaces.
    pub fn boundaries(&self) -> &Boundaries {
        &self.boundaries
    }

    /// Returns the directory of registered brokers.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns this broker's id: the `host:port` of its HTTP port.
    pub fn id(&self) -> &str {
        &self.record.broker_id
    }

    /// Returns the sorted bundles that this broker serves or is releasing.
    pub fn held(&self) -> Vec<(NamespaceName, BundleRange)> {
        self.table.all()
    }

    /// Waits until this broker serves the topic's bundle if `wanted` is true, or until it does not if
    /// `wanted` is false. A bundle that is being released does not count as served.
    pub async fn wait_until_held(&self, topic: &TopicName, wanted: bool) {
        let is_held = || self.table.find(topic.namespace(), topic.bundle_hash()) == Some(State::Serving);
        let mut changes = self.table.changes();
        while is_held() != wanted {
            changes.changed().await.expect("the table keeps the sender");
        }
    }

    /// Resolves when this broker starts draining and accepts no more bundles.
    pub async fn left(&self) {
        self.draining.triggered().await;
    }

    /// Reads the cluster's isolation policies. A policy with an invalid pattern is ignored, because a
    /// bundle on the wrong broker is better than a bundle without an owner.
    pub(super) async fn isolation(&self) -> Result<Isolation, StoreError> {
        let policies = NamespaceStore::new(Arc::clone(&self.metadata)).isolation(&self.name).await?;
        let (isolation, invalid) = Isolation::compile_valid(&policies);
        for (policy, error) in invalid {
            tracing::warn!(%policy, %error, "an isolation policy is invalid; ignoring it until it is fixed");
        }
        Ok(isolation)
    }

    /// Records, on the leader, that the bundle should be assigned to `broker` at its next lookup without an
    /// owner.
    pub fn intend(&self, bundle: &str, broker: &str) {
        let mut placement = self.placement.lock();
        placement.intend(self.clock.now(), bundle, broker);
    }

    pub(super) fn topics(&self) -> Option<Arc<TopicRegistry>> {
        self.topics.get().and_then(Weak::upgrade)
    }

    pub(super) fn peers(&self) -> Option<&Arc<dyn Peers>> {
        self.peers.get()
    }

    /// Locks a bundle, so that its claims, releases and splits run one at a time.
    pub(super) async fn lock_bundle(&self, bundle: &Bundle) -> MutexGuard<'_, ()> {
        self.locks[lock_index(&bundle.0, bundle.1.low())].lock().await
    }

    /// Locks a bundle and the part of it that starts at `boundary`, for a split. The lower part shares the
    /// bundle's own lock.
    pub(super) async fn lock_for_split(
        &self,
        bundle: &Bundle,
        boundary: u32,
    ) -> (MutexGuard<'_, ()>, Option<MutexGuard<'_, ()>>) {
        let locks = [lock_index(&bundle.0, bundle.1.low()), lock_index(&bundle.0, boundary)];
        // The locks are taken in index order to avoid deadlock.
        let [first, second] = [locks[0].min(locks[1]), locks[0].max(locks[1])];
        let held = self.locks[first].lock().await;
        let other = if first == second { None } else { Some(self.locks[second].lock().await) };
        (held, other)
    }
}

/// Returns the index of a bundle's lock. Bundles of one namespace rarely share a lock, so they can be handed
/// over concurrently.
fn lock_index(namespace: &NamespaceName, low: u32) -> usize {
    let hash = crc32(namespace.as_str().as_bytes()) ^ crc32(&low.to_be_bytes());
    hash as usize % BUNDLE_LOCKS
}
