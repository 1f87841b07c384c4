//! Maintains the broker's lease. If the lease expires, this module acquires a new one and reclaims the
//! bundles that no other broker has claimed in the meantime.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Lease, LeaseId, MetadataError, Op, Watch, WatchEvent};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::cluster::Cluster;
use super::table::{Bundle, State};

/// Interval at which the process records that it is running, in order to detect pauses.
const PULSE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay between attempts to acquire a lease while the metadata store is unreachable.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(300);
/// Delay before a failed check of bundle ownership is retried.
pub(super) const CHECK_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of ownership records that are checked or rewritten concurrently.
const CONCURRENCY: usize = 16;

impl Cluster {
    /// Returns whether this broker is known to have held its lease a moment ago. After a pause of the process
    /// or its machine, returns false until the lease has been verified.
    pub fn is_in_session(&self) -> bool {
        let now = millis(self.clock.now());
        let silent = now.saturating_sub(self.pulse_ms.load(Ordering::Acquire));
        self.session.borrow().is_some() && silent < millis(self.lease / 2)
    }

    /// Returns whether this broker has a lease that it does not know to have ended.
    pub fn has_lease(&self) -> bool {
        self.session.borrow().is_some()
    }

    pub async fn wait_for_lease(&self) {
        _ = self.session.subscribe().wait_for(Option::is_some).await;
    }

    pub fn lease_ttl(&self) -> Duration {
        self.lease
    }

    /// Returns the lease under which bundles are claimed. Fails with a retriable error while the broker has
    /// no valid lease.
    pub(super) fn lease(&self) -> Result<LeaseId, StoreError> {
        let lease = *self.session.borrow();
        lease.filter(|_| self.is_in_session()).ok_or_else(|| {
            StoreError::Unplaced(
                "this broker has lost its lease and is acquiring a new one; look the topic up again".into(),
            )
        })
    }

    pub(super) fn beat(&self) {
        self.pulse_ms.store(millis(self.clock.now()), Ordering::Release);
    }

    /// Writes this broker's registration. Its size does not depend on the number of bundles, because etcd
    /// rejects requests above 1.5 MiB.
    pub(super) async fn announce(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let json = serde_json::to_vec(&self.report().summary())
            .map_err(|error| MetadataError::Refused(error.to_string()))?;
        let key = layout::broker(self.id());
        self.metadata.put_ephemeral(&key, json.into(), Expect::Any, lease).await.map(drop)
    }

    /// Keeps a lease until [`Cluster::stopped`](Cluster) is signalled, and then revokes it, which releases
    /// all remaining bundles.
    pub(super) async fn keep_session(self: Arc<Self>, first: Lease) {
        let mut lease = first;
        loop {
            if self.while_alive(&lease).await {
                lease.revoke().await;
                self.session.send_replace(None);
                return;
            }
            self.session.send_replace(None);
            tracing::warn!(
                "the broker's lease has expired; acquiring a new lease and reclaiming the bundles that no \
                 other broker has taken"
            );
            drop(lease);
            lease = loop {
                if self.stopped.is_triggered() {
                    return;
                }
                match self.replace_lease().await {
                    Ok(lease) => break lease,
                    Err(error) => {
                        tracing::warn!(%error, "could not acquire a new lease; retrying while loaded topics stay open");
                        self.clock.sleep(LEASE_RETRY_DELAY).await;
                    }
                }
            };
            self.beat();
            self.session.send_replace(Some(lease.id()));
        }
    }

    /// Waits until the broker stops or the lease is lost. Returns true if the broker stopped.
    async fn while_alive(&self, lease: &Lease) -> bool {
        loop {
            tokio::select! {
                biased;
                () = self.stopped.triggered() => return true,
                () = lease.lost() => return false,
                () = self.clock.sleep(PULSE_INTERVAL) => {}
            }
            if self.is_in_session() || self.still_registered(lease.id()).await {
                self.beat();
            }
        }
    }

    /// Returns whether this broker's registration still exists under `lease`, which proves that the lease
    /// survived a pause of the process.
    async fn still_registered(&self, lease: LeaseId) -> bool {
        let found = self.metadata.get(&layout::broker(self.id())).await;
        matches!(found, Ok(Some(value)) if value.lease == Some(lease))
    }

    async fn replace_lease(self: &Arc<Self>) -> Result<Lease, MetadataError> {
        let lease = self.metadata.grant_lease(self.lease).await?;
        let checks = stream::iter(self.table.all()).map(|bundle| self.reaffirm(bundle, lease.id()));
        // Every check runs to its end, even if another one has failed.
        let outcomes: Vec<_> = checks.buffer_unordered(CONCURRENCY).collect().await;
        for outcome in outcomes {
            outcome?;
        }
        self.announce(lease.id()).await?;
        Ok(lease)
    }

    /// Reclaims a held bundle under this lease. If another broker owns it, closes its topics immediately and
    /// stops serving it. Not cancel-safe: the bundle would stay in the table as being released.
    pub(super) async fn reaffirm(&self, bundle: Bundle, lease: LeaseId) -> Result<(), MetadataError> {
        let lock = self.lock_bundle(&bundle).await;
        // A bundle that is already being released is left to that release.
        if self.table.state(&bundle) != Some(State::Serving) {
            return Ok(());
        }
        if self.hold(&bundle, lease).await? {
            return self.close_outdated_topics(&bundle).await;
        }
        self.lapsed.lock().remove(&bundle);
        tracing::warn!(namespace = %bundle.0, range = %bundle.1, "another broker has taken this bundle; closing its topics");
        self.table.begin_release(&bundle);
        if let Some(topics) = self.topics() {
            topics.close_bundle(&bundle.0, bundle.1).await;
        }
        self.table.remove(&bundle);
        drop(lock);
        Ok(())
    }

    /// Returns a check that the ownership record of the topic's bundle stays as it is, or `None` if that record does not
    /// belong to `lease`.
    pub(super) async fn record_unchanged(
        &self,
        topic: &TopicName,
        lease: LeaseId,
    ) -> Result<Option<Op>, StoreError> {
        let namespace = topic.namespace();
        let hash = topic.bundle_hash();
        let Some(range) = self.table.range(namespace, hash) else { return Ok(None) };
        let mut key = layout::bundle_owner(namespace, range);
        let mut record = self.metadata.get(&key).await?;
        if record.is_none() {
            // A split replaces the record before it updates the table.
            key =
                layout::bundle_owner(namespace, self.boundaries.read(namespace).await?.bundles.of_hash(hash));
            record = self.metadata.get(&key).await?;
        }
        let own = record.filter(|record| record.lease == Some(lease));
        Ok(own.map(|record| Op::Check { key, expect: Expect::Version(record.version) }))
    }

    /// Closes the topics that another broker opened while the bundle had no ownership record of this broker.
    /// That broker may have stored messages and acknowledgements, which the topics in memory do not know.
    async fn close_outdated_topics(&self, bundle: &Bundle) -> Result<(), MetadataError> {
        let has_lapsed = self.lapsed.lock().contains(bundle);
        if has_lapsed && let Some(topics) = self.topics() {
            let checked = topics.close_taken_over(&bundle.0, bundle.1).await;
            checked.map_err(|error| MetadataError::Unavailable(error.to_string()))?;
        }
        self.lapsed.lock().remove(bundle);
        Ok(())
    }

    /// Ensures that the bundle's ownership record belongs to `lease`. Returns false if another broker owns
    /// the bundle or the bundle has ceased to exist.
    async fn hold(&self, bundle: &Bundle, lease: LeaseId) -> Result<bool, MetadataError> {
        let key = layout::bundle_owner(&bundle.0, bundle.1);
        loop {
            let put = |expect| Op::Put {
                key: key.clone(),
                value: self.owner_json.clone(),
                expect,
                lease: Some(lease),
            };
            let ops = match self.metadata.get(&key).await? {
                Some(found) if found.lease == Some(lease) => return Ok(true),
                // The record was written under this broker's previous lease.
                Some(found) if found.bytes == self.owner_json => vec![put(Expect::Version(found.version))],
                Some(_) => return Ok(false),
                None => {
                    self.lapsed.lock().insert(bundle.clone());
                    let cut = match self.boundaries.read(&bundle.0).await {
                        Ok(cut) => cut,
                        Err(StoreError::Metadata(reason)) => return Err(MetadataError::Unavailable(reason)),
                        Err(_) => return Ok(false),
                    };
                    if !cut.bundles.has(bundle.1) {
                        return Ok(false);
                    }
                    let boundaries = layout::local_policies(&bundle.0);
                    let check = Op::Check { key: boundaries, expect: Expect::Version(cut.version) };
                    vec![check, put(Expect::Missing)]
                }
            };
            match self.metadata.transact(ops).await {
                Ok(_) => return Ok(true),
                Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Watches bundle boundaries and ownership records, and reacts to their changes until the broker stops.
    pub(super) async fn follow_changes(self: Arc<Self>, mut boundaries: Watch, mut owners: Watch) {
        loop {
            tokio::select! {
                () = self.stopped.triggered() => return,
                event = boundaries.next() => match event {
                    Some(event) => self.on_boundaries_event(event),
                    None => return,
                },
                event = owners.next() => match event {
                    Some(event) => self.on_owner_event(event),
                    None => return,
                },
            }
        }
    }

    fn on_boundaries_event(self: &Arc<Self>, event: WatchEvent) {
        match event {
            WatchEvent::Changed { key, .. } => {
                if let Some(namespace) = namespace_of(&key, layout::LOCAL_POLICIES) {
                    self.boundaries.forget(&namespace);
                }
            }
            WatchEvent::Deleted { key } => {
                if let Some(namespace) = namespace_of(&key, layout::LOCAL_POLICIES) {
                    self.boundaries.forget(&namespace);
                    self.release_namespace(namespace);
                }
            }
            WatchEvent::Resync => self.boundaries.forget_all(),
        }
    }

    fn on_owner_event(self: &Arc<Self>, event: WatchEvent) {
        self.note_change();
        match event {
            WatchEvent::Deleted { key } => {
                if let Some(bundle) = bundle_of(&key) {
                    self.check_held(vec![bundle]);
                }
            }
            WatchEvent::Changed { key, .. } => {
                if let Some(bundle) = bundle_of(&key) {
                    self.settle_claim(bundle);
                }
            }
            WatchEvent::Resync => {
                self.check_held(self.table.all());
                let open_claims = self.open_claims.lock().clone();
                for bundle in open_claims {
                    self.settle_claim(bundle);
                }
            }
        }
    }

    /// Releases the bundles of a deleted namespace, because a new namespace of the same name may have other
    /// boundaries.
    fn release_namespace(self: &Arc<Self>, namespace: NamespaceName) {
        let mut bundles = self.table.all();
        bundles.retain(|bundle| bundle.0 == namespace);
        let cluster = Arc::clone(self);
        tokio::spawn(async move {
            for (namespace, range) in bundles {
                if let Err(error) = cluster.unload(&namespace, range, None).await {
                    tracing::debug!(%namespace, %range, %error, "could not release a bundle of a deleted namespace");
                }
            }
        });
    }

    fn note_change(&self) {
        self.owners.send_modify(|count| *count += 1);
    }

    /// Checks the ownership records of these bundles after they may have been deleted externally. Each record
    /// is rewritten, or the bundle is given up if another broker owns it.
    fn check_held(self: &Arc<Self>, bundles: Vec<Bundle>) {
        let serving = |bundle: &Bundle| self.table.state(bundle) == Some(State::Serving);
        let bundles: Vec<Bundle> = bundles.into_iter().filter(serving).collect();
        // Without a lease nothing is done here, because acquiring the next lease rechecks all bundles.
        let Some(lease) = self.session.borrow().filter(|_| !bundles.is_empty()) else { return };
        let cluster = Arc::clone(self);
        tokio::spawn(async move {
            let mut left = bundles;
            loop {
                let mut failed = Vec::new();
                for bundle in left {
                    // Acquiring a new lease rechecks all bundles, so this task can stop.
                    if cluster.stopped.is_triggered() || *cluster.session.borrow() != Some(lease) {
                        return;
                    }
                    if let Err(error) = cluster.reaffirm(bundle.clone(), lease).await {
                        tracing::warn!(%error, "could not check the ownership of a bundle that this broker serves; retrying");
                        failed.push(bundle);
                    }
                }
                if failed.is_empty() {
                    return;
                }
                left = failed;
                cluster.clock.sleep(CHECK_RETRY_DELAY).await;
            }
        });
    }
}

fn namespace_of(key: &str, parent: &str) -> Option<NamespaceName> {
    key.strip_prefix(parent)?.strip_prefix('/')?.parse().ok()
}

fn bundle_of(key: &str) -> Option<Bundle> {
    let (namespace, range) = key.rsplit_once('/')?;
    let range: BundleRange = range.parse().ok()?;
    Some((namespace_of(namespace, layout::BUNDLE_OWNERS)?, range))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
