//! Resolves topic lookups: finds the broker that serves a topic, or assigns one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_metadata::namespace::{StoreError, heartbeat_of, is_heartbeat};
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::metadata::Op;
use magnetar_common::metadata::Value;
use magnetar_common::pools::PoolName;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::boundaries::VersionedBundles;
use super::cluster::Cluster;
use super::pools::unserved_error;
use super::probe::Response;
use super::record::BundleOwner;
use super::shared_calls::SharedCalls;
use super::table::{Bundle, State};
use crate::balance::{BrokerRecord, Candidate, Eligibility, Placement};
use crate::lookup::{Located, LookupOptions, Owner, Ownership};

/// Maximum time that a lookup waits for a bundle that is changing owners. It is longer than a lease, and well
/// below the clients' 30 s timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a request is delayed while its topic is being handed over, so that the client's next
/// lookup finds the new owner.
const HANDOVER_WAIT_MAX: Duration = Duration::from_secs(3);
/// Interval at which a waiting lookup is retried even without a watch event.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that a shared search waits for a change. After it, each of its lookups checks its own timeout.
const SEARCH_DURATION: Duration = Duration::from_secs(1);
/// Maximum time that a lookup waits for the search of another one.
pub(super) const SEARCH_WAIT_MAX: Duration = Duration::from_secs(3);

/// Number of ownership records per read.
const PAGE_SIZE: usize = 1_000;

/// The searches for the owners of bundles that have no usable one.
pub(super) type Searches = SharedCalls<Search, Result<LookupStep, StoreError>>;

/// Everything that the answer to a lookup depends on.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Search {
    bundle: Bundle,
    authoritative: bool,
    listener: Option<String>,
}

/// The outcome of one attempt to find a bundle's owner.
#[derive(Clone)]
pub(super) enum LookupStep {
    Found(Located),
    /// The bundle has no usable owner yet, for the given reason. The lookup waits for a change.
    Wait(&'static str),
    /// The ownership has just changed, so the lookup is retried immediately.
    Retry,
}

impl Ownership for Cluster {
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        options: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>> {
        Box::pin(self.find(topic, options))
    }

    fn is_owned(&self, topic: &TopicName) -> bool {
        let state = self.table.find(topic.namespace(), topic.bundle_hash());
        (state == Some(State::Serving) && self.is_in_session()) || self.owns_heartbeat(topic)
    }

    fn is_held(&self, topic: &TopicName) -> bool {
        self.table.find(topic.namespace(), topic.bundle_hash()) == Some(State::Serving)
            || self.owns_heartbeat(topic)
    }

    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()> {
        Box::pin(async {
            let mut changes = self.table.changes();
            let settled = async {
                while self.table.find(topic.namespace(), topic.bundle_hash()) == Some(State::Releasing) {
                    if changes.changed().await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = settled => {}
                () = self.clock.sleep(HANDOVER_WAIT_MAX) => {}
            }
        })
    }

    fn continuity_check<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        let lease = *self.session.borrow();
        Box::pin(async move {
            match lease {
                _ if is_heartbeat(topic) => Ok(true),
                Some(lease) => Ok(self.record_unchanged(topic, lease).await?.is_some()),
                None => Ok(false),
            }
        })
    }

    fn owner_checks<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<Vec<Op>>, StoreError>> {
        let lease = *self.session.borrow();
        Box::pin(async move {
            match lease {
                _ if is_heartbeat(topic) => Ok(Some(Vec::new())),
                Some(lease) => Ok(self.record_unchanged(topic, lease).await?.map(|check| vec![check])),
                None => Ok(None),
            }
        })
    }

    fn is_shared(&self) -> bool {
        true
    }
}

impl Cluster {
    /// Returns the key of the ownership record of the bundle that contains a topic.
    pub async fn bundle_key(&self, topic: &TopicName) -> Result<String, StoreError> {
        let cut = self.boundaries.get(topic.namespace()).await?;
        Ok(layout::bundle_owner(topic.namespace(), cut.bundles.of_hash(topic.bundle_hash())))
    }

    /// Returns the broker that owns the bundle with this key now. Unlike a lookup, this never assigns the bundle.
    pub async fn recorded_owner(&self, key: &str) -> Result<Option<Owner>, StoreError> {
        let found = self.metadata.get(key).await?;
        let record = found.and_then(|found| serde_json::from_slice::<BundleOwner>(&found.bytes).ok());
        Ok(record.and_then(|record| record.owner(None).ok()))
    }

    /// Returns whether this broker may serve a heartbeat topic. Each broker owns its own, and any broker may
    /// load that of a departed broker in order to delete it.
    fn owns_heartbeat(&self, topic: &TopicName) -> bool {
        let of = |id: &str| heartbeat_of(id).is_some_and(|own| own == *topic);
        is_heartbeat(topic) && (of(self.id()) || !self.directory.now().keys().any(|id| of(id)))
    }

    /// Each lookup reads the owner by itself, so that its answer is not older than its request. If there is no usable
    /// owner, the lookups of a bundle wait for one, or assign one, together.
    #[magnetar_common::boxed]
    async fn find(&self, topic: &TopicName, options: LookupOptions<'_>) -> Result<Located, StoreError> {
        let end = self.clock.now() + LOOKUP_TIMEOUT;
        if let Some(LookupStep::Found(located)) = self.try_owner(topic, options).await? {
            return Ok(located);
        }
        loop {
            let search = Search {
                bundle: self.bundle_of(topic).await?,
                authoritative: options.authoritative,
                listener: options.listener.map(str::to_owned),
            };
            let until = end.min(self.clock.now() + SEARCH_DURATION);
            let step = self.searches.run(&search, self.search(topic, options, until)).await?;
            // The search may have been for another topic, which a split has put into another bundle.
            let is_same_bundle = self.bundle_of(topic).await? == search.bundle;
            let waits_for = match step {
                LookupStep::Found(located) if is_same_bundle => return Ok(located),
                LookupStep::Wait(reason) => reason,
                LookupStep::Found(_) | LookupStep::Retry => "its owner keeps changing",
            };
            if self.clock.now() >= end {
                return Err(StoreError::Unplaced(format!(
                    "no broker serves the bundle of {topic} yet ({waits_for}); look it up again"
                )));
            }
        }
    }

    async fn bundle_of(&self, topic: &TopicName) -> Result<Bundle, StoreError> {
        let namespace = topic.namespace();
        let hash = topic.bundle_hash();
        let range = match self.table.range(namespace, hash) {
            Some(range) => range,
            None => self.boundaries.get(namespace).await?.bundles.of_hash(hash),
        };
        Ok((namespace.clone(), range))
    }

    /// Tries to find or assign the topic's owner until the given time, and returns the outcome of the last attempt.
    #[magnetar_common::boxed]
    async fn search(
        &self,
        topic: &TopicName,
        options: LookupOptions<'_>,
        until: Duration,
    ) -> Result<LookupStep, StoreError> {
        loop {
            let mut held = self.table.changes();
            let mut owners = self.owners.subscribe();
            let step = match self.try_owner(topic, options).await? {
                Some(step) => step,
                None => self.place(topic, options).await?,
            };
            match step {
                LookupStep::Wait(_) if self.clock.now() < until => {}
                LookupStep::Retry if self.clock.now() < until => continue,
                step => return Ok(step),
            }
            tokio::select! {
                _ = held.changed() => {}
                _ = owners.changed() => {}
                () = self.clock.sleep(LOOKUP_RETRY_INTERVAL) => {}
            }
        }
    }

    /// Returns `None` if the topic's bundle has no owner.
    async fn try_owner(
        &self,
        topic: &TopicName,
        options: LookupOptions<'_>,
    ) -> Result<Option<LookupStep>, StoreError> {
        let namespace = topic.namespace();
        let hash = topic.bundle_hash();
        let step = match self.table.find(namespace, hash) {
            Some(State::Serving) if self.is_in_session() => {
                LookupStep::Found(Located::Serves(self.record.owner(options.listener)?))
            }
            Some(State::Serving) => LookupStep::Wait("its owner is verifying its lease"),
            Some(State::Releasing) => LookupStep::Wait("its owner is handing it over"),
            None => {
                let cut = self.boundaries.get(namespace).await?;
                let bundle = (namespace.clone(), cut.bundles.of_hash(hash));
                let key = layout::bundle_owner(&bundle.0, bundle.1);
                let Some(found) = self.metadata.get(&key).await? else { return Ok(None) };
                self.follow_record(&bundle, key, found, options).await?
            }
        };
        Ok(Some(step))
    }

    /// Handles a lookup for a bundle that has an ownership record, and that this broker does not hold.
    async fn follow_record(
        &self,
        bundle: &Bundle,
        key: String,
        found: Value,
        options: LookupOptions<'_>,
    ) -> Result<LookupStep, StoreError> {
        let corrupt = |error: serde_json::Error| StoreError::Corrupt { key, reason: error.to_string() };
        let record: BundleOwner = serde_json::from_slice(&found.bytes).map_err(corrupt)?;
        let left_by_us = found.lease.is_some() && found.lease == *self.session.borrow();
        if record.disabled && !left_by_us {
            return Ok(LookupStep::Wait("its owner is handing it over"));
        }
        if found.bytes == self.owner_json || left_by_us {
            // The record names this broker, which does not serve the bundle. It comes from an earlier process
            // at this address, or from a claim whose response was lost.
            if self.draining.is_triggered() || !self.is_in_session() {
                return Ok(LookupStep::Wait("its owner is draining or has no lease"));
            }
            self.adopt(bundle).await?;
            return Ok(LookupStep::Retry);
        }
        if self.probe.response_of(&record.native_url).await == Response::Refused {
            return Ok(LookupStep::Wait("its owner is down, and the owner's lease has not expired yet"));
        }
        Ok(LookupStep::Found(Located::Serves(record.owner(options.listener)?)))
    }

    /// Returns the bundle's owner, or `None` if it has none.
    #[magnetar_common::boxed]
    pub async fn owner_of(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
    ) -> Result<Option<Owner>, StoreError> {
        let key = layout::bundle_owner(namespace, range);
        let Some(found) = self.metadata.get(&key).await? else { return Ok(None) };
        let corrupt = |error: serde_json::Error| StoreError::Corrupt { key, reason: error.to_string() };
        let record: BundleOwner = serde_json::from_slice(&found.bytes).map_err(corrupt)?;
        record.owner(None).map(Some)
    }

    /// Returns every owned bundle, as `tenant/namespace/range`, with its owner's HTTP URL.
    #[magnetar_common::boxed]
    pub async fn owners(&self) -> Result<BTreeMap<String, String>, StoreError> {
        let prefix = format!("{}/", layout::BUNDLE_OWNERS);
        let mut owners = BTreeMap::new();
        let mut after: Option<String> = None;
        loop {
            let page = self.metadata.scan(&prefix, after.as_deref(), PAGE_SIZE).await?;
            after = page.last().map(|(key, _)| key.clone());
            if page.is_empty() {
                return Ok(owners);
            }
            let entry = |(key, value): (String, Value)| {
                let record: BundleOwner = serde_json::from_slice(&value.bytes).ok()?;
                Some((key.strip_prefix(&prefix)?.to_owned(), record.http_url))
            };
            owners.extend(page.into_iter().filter_map(entry));
        }
    }

    /// Handles a lookup for a bundle without an owner. The leader chooses a broker, and that broker claims
    /// the bundle. A broker that does not reach the leader chooses by itself.
    async fn place(&self, topic: &TopicName, options: LookupOptions<'_>) -> Result<LookupStep, StoreError> {
        let cut = self.boundaries.get(topic.namespace()).await?;
        let bundle = (topic.namespace().clone(), cut.bundles.of_hash(topic.bundle_hash()));
        if !self.draining.is_triggered() && !self.is_in_session() {
            return Ok(LookupStep::Wait("this broker is acquiring a new lease"));
        }
        if options.authoritative && !self.draining.is_triggered() && self.accepts(&bundle.0).await? {
            self.claim(&bundle, &cut).await?;
            return Ok(LookupStep::Retry);
        }
        let leader = self.current_leader().await?;
        let brokers = self.directory.now();
        let other = leader.filter(|leader| leader != self.id());
        if let Some(record) = other.and_then(|leader| brokers.get(&leader))
            && self.probe.response_of(&record.pulsar_service_url).await == Response::Accepted
        {
            let broker = record.redirect_addresses(options.listener)?;
            return Ok(LookupStep::Found(Located::Ask { broker, authoritative: false }));
        }
        self.assign(bundle, &cut, options).await
    }

    async fn assign(
        &self,
        bundle: Bundle,
        cut: &VersionedBundles,
        options: LookupOptions<'_>,
    ) -> Result<LookupStep, StoreError> {
        let (eligibility, pool) = self.rules_for(&bundle.0).await?;
        // Waiting would hold up the assignment of other pools' bundles.
        if let Some(reason) = eligibility.unserved(bundle.0.as_str(), &pool)
            && !self.draining.is_triggered()
        {
            return Err(unserved_error(&bundle.0, &reason));
        }
        let brokers = self.directory.now();
        let mut candidates = self.candidates(&bundle.0, &eligibility, &pool);
        let load = self.expected_load(&bundle).await?;
        let mut rule = self.anti_affinity(&bundle.0).await?;
        let name = format!("{}/{}", bundle.0, bundle.1);
        let send_to = |record: &BrokerRecord| {
            let broker = record.redirect_addresses(options.listener)?;
            Ok(LookupStep::Found(Located::Ask { broker, authoritative: true }))
        };
        let mut unreachable = None;
        while !candidates.is_empty() {
            let picked = self.pick(&bundle, load, rule.as_mut(), &candidates);
            let Some(picked) = picked else { break };
            if picked == self.id() {
                self.claim(&bundle, cut).await?;
                return Ok(LookupStep::Retry);
            }
            if let Some(record) = brokers.get(&picked) {
                match self.probe.response_of(&record.pulsar_service_url).await {
                    Response::Accepted => return send_to(record),
                    Response::None => _ = unreachable.get_or_insert(record),
                    Response::Refused => {}
                }
            }
            self.placement().forget(&name);
            candidates.retain(|candidate| candidate.id != picked);
        }
        // The client may reach a broker that this one does not.
        unreachable.map_or(Ok(LookupStep::Wait("no eligible broker is available")), send_to)
    }

    /// Returns the fittest brokers that may serve the namespace, with their loads.
    pub(super) fn candidates(
        &self,
        namespace: &NamespaceName,
        eligibility: &Eligibility,
        pool: &PoolName,
    ) -> Vec<Candidate> {
        let brokers = self.directory.now();
        let fittest = eligibility.fittest(namespace.as_str(), pool);
        let record = |id: &str| brokers.get(id).or((id == self.id()).then_some(&self.record));
        fittest.into_iter().filter_map(record).map(Candidate::from).collect()
    }

    pub(super) fn placement(&self) -> parking_lot::MutexGuard<'_, Placement> {
        self.placement.lock()
    }
}
