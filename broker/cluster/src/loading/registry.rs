//! Tracks the loaded topics. The registry loads each topic on first use, and closes it on unload or shutdown.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_metadata::namespace::{LoadError, NamespaceStore, StoreError, Target};
use magnetar_broker_topic::{CloseReason, Departed, Handle, MemoryLog, TopicError, accounts};
use magnetar_common::bundles::BundleRange;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::admission::{Intent, existing};
use super::contract::{LoadTopic, PrepareTopic, Purpose};
use super::policy_watch::ChangedNamespaces;
use super::slots::{Loading, Slot, TopicSlots};
use crate::lookup::Ownership;

/// Maximum number of attempts to load a topic while the records that it depends on keep changing.
const LOAD_ATTEMPTS: usize = 8;

const NO_LONGER_OWNER: &str = "this broker no longer owns the topic; look it up again";

/// Range of the limit on concurrent topic loads. A load makes about a dozen requests to the metadata store in turn, and the
/// more loads run at once, the more of them share each transaction. The upper end keeps a takeover of thousands of topics from
/// starving the loaded ones.
const CONCURRENT_LOADS: RangeInclusive<usize> = 64..=512;
/// The memory for topics that a broker must have for each concurrent load, which may replay the end of a log.
const LOAD_BYTES: usize = 8 << 20;

/// The broker's defaults for topic auto-creation, which a namespace's policies can override.
#[derive(Clone, Copy, Debug)]
pub struct AutoCreate {
    pub topics: bool,
    pub partitions_max: u32,
}

/// The registry of loaded topics. A topic is loaded at most once, and a new load starts only after the
/// topic's previous task has ended.
#[derive(magnetar_common::ThreadSafe)]
pub struct TopicRegistry {
    pub(super) store: NamespaceStore,
    pub(super) loader: Arc<dyn LoadTopic>,
    preparer: OnceLock<Box<dyn PrepareTopic>>,
    pub(super) auto_create: AutoCreate,
    ownership: Arc<dyn Ownership>,
    pub(super) loads: Semaphore,
    loads_max: usize,
    slots: Mutex<Slots>,
}

#[derive(Default)]
pub(super) struct Slots {
    /// Whether the registry is shutting down and rejects new loads.
    closed: bool,
    pub(super) topics: TopicSlots,
    /// The loaded segments of scalable topics. Closed segments stay in the list until the next call of
    /// [`TopicRegistry::busy_segments`].
    segments: Vec<Handle>,
    /// The topics that were unloaded since the last call of [`TopicRegistry::take_departed`].
    pub(super) departed: HashSet<TopicName>,
    changed_namespaces: ChangedNamespaces,
    /// The topics that are being deleted, including their policies and schemas. Each signal fires when its
    /// deletion ends.
    pub(super) deleted: HashMap<TopicName, Signal>,
}

impl TopicRegistry {
    /// Starts a topic in memory without policies. The registry does not list it, and it ends with its last handle.
    pub async fn open_in_memory(&self, topic: &TopicName) -> Result<(Handle, MemoryLog), TopicError> {
        let env = self.loader.environment().ok_or_else(TopicError::closed)?;
        let fits =
            env.accounts.of_tenant(topic.namespace().tenant()).check_memory(accounts::Purpose::Topics, 0);
        fits.map_err(|refused| TopicError::NotAllowed(refused.to_string()))?;
        magnetar_broker_topic::open_in_memory(env.clone(), topic.clone()).await
    }

    pub fn new(
        store: NamespaceStore,
        loader: Arc<dyn LoadTopic>,
        auto_create: AutoCreate,
        ownership: Arc<dyn Ownership>,
    ) -> Arc<Self> {
        let topics_bytes = loader.accounts().map_or(0, |accounts| accounts.limit(accounts::Purpose::Topics));
        let loads_max = (topics_bytes / LOAD_BYTES).clamp(*CONCURRENT_LOADS.start(), *CONCURRENT_LOADS.end());
        let loads = Semaphore::new(loads_max);
        let slots = Mutex::default();
        let preparer = OnceLock::new();
        Arc::new(TopicRegistry { store, loader, preparer, auto_create, ownership, loads, loads_max, slots })
    }

    /// Sets the last step of each load. Only the first call has an effect.
    pub fn prepare_with(&self, preparer: impl PrepareTopic) {
        self.preparer.get_or_init(|| Box::new(preparer));
    }

    /// Returns the topic's handle, and loads the topic if necessary. A missing topic is created if `create`
    /// is true and the namespace's policies allow it. Concurrent calls share one load. Cancel-safe: a load
    /// that has started continues.
    pub async fn get_or_load(self: &Arc<Self>, topic: &TopicName, create: bool) -> Result<Handle, LoadError> {
        self.get_or_load_for(topic, create, Purpose::Read).await
    }

    /// Works like [`Self::get_or_load`], and passes the purpose of the load to the topic. The first caller
    /// checks whether the topic may be loaded, and concurrent callers share its load.
    pub async fn get_or_load_for(
        self: &Arc<Self>,
        topic: &TopicName,
        create: bool,
        purpose: Purpose,
    ) -> Result<Handle, LoadError> {
        if let Some(handle) = self.get(topic) {
            return Ok(handle);
        }
        self.load_admitted(topic, purpose, if create { Intent::UseOrCreate } else { Intent::Use }).await
    }

    /// Returns this broker's heartbeat topic, and loads it if necessary. Its namespace has no record, so no
    /// policies are checked.
    #[magnetar_common::boxed]
    pub async fn heartbeat(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        match self.get(topic) {
            Some(handle) => Ok(handle),
            None => Ok(self.load(topic, Purpose::Publish, Conditions::NONE)?.await?),
        }
    }

    /// Loads a segment for its topic's controller, and creates the segment if it does not exist.
    pub async fn load_segment(
        self: &Arc<Self>,
        segment: &TopicName,
        purpose: Purpose,
    ) -> Result<Handle, LoadError> {
        self.check_owned(segment).await?;
        match self.get(segment) {
            Some(handle) => Ok(handle),
            None => self.load_admitted(segment, purpose, Intent::Control).await,
        }
    }

    /// Loads a segment for its topic's controller. Returns `None` if the segment does not exist.
    pub async fn load_stored(
        self: &Arc<Self>,
        segment: &TopicName,
        purpose: Purpose,
    ) -> Result<Option<Handle>, LoadError> {
        match self.get(segment) {
            None if self.store.topic_exists(segment).await? => {
                self.load_segment(segment, purpose).await.map(Some)
            }
            loaded => Ok(loaded),
        }
    }

    /// Returns the loaded, unsealed segments that had recent activity. Does not wake their tasks or scan
    /// other topics.
    pub fn busy_segments(&self, now: Duration) -> Vec<Handle> {
        let segments = &mut self.slots().segments;
        segments.retain(|segment| !segment.is_closed() && !segment.is_terminated());
        segments.iter().filter(|segment| segment.last_gauges(now).1).cloned().collect()
    }

    /// Creates a non-partitioned topic or a partition, regardless of the auto-creation policy. Fails with
    /// `Exists` if it already exists.
    #[magnetar_common::boxed]
    pub async fn create(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        self.load_admitted(topic, Purpose::Read, Intent::Create).await
    }

    /// Creates a partition like [`Self::create`], but fails with `NotFound` if its partitioned topic has been
    /// deleted. The partition would otherwise remain, and keep the topic from being created again.
    #[magnetar_common::boxed]
    pub async fn add_partition(self: &Arc<Self>, partition: &TopicName) -> Result<Handle, LoadError> {
        self.load_admitted(partition, Purpose::Read, Intent::AddPartition).await
    }

    /// Returns the topic's handle if the topic is loaded.
    pub fn get(&self, topic: &TopicName) -> Option<Handle> {
        match self.slots().topics.get(topic) {
            Some(Slot::Loaded(handle)) if !handle.is_closed() => Some(handle.clone()),
            _ => None,
        }
    }

    /// Returns all loaded topics, in no particular order.
    pub fn loaded(&self) -> Vec<Handle> {
        let slots = self.slots();
        let live = slots.topics.all().filter_map(|(_, slot)| match slot {
            Slot::Loaded(handle) if !handle.is_closed() => Some(handle.clone()),
            _ => None,
        });
        live.collect()
    }

    /// Calls `visit` for each loaded topic, without allocating a list. The registry is locked, so loads wait
    /// in the meantime.
    pub fn each_loaded(&self, mut visit: impl FnMut(&TopicName, &Handle)) {
        for (topic, slot) in self.slots().topics.all() {
            if let Slot::Loaded(handle) = slot {
                visit(topic, handle);
            }
        }
    }

    /// Returns and clears the set of topics that were unloaded since the last call. Topics whose task ended
    /// by itself are included only after [`Self::sweep`].
    pub fn take_departed(&self) -> HashSet<TopicName> {
        std::mem::take(&mut self.slots().departed)
    }

    /// Returns the namespaces whose policies have changed since their unloaded topics were last inspected.
    pub fn changed_namespaces(&self) -> MappedMutexGuard<'_, ChangedNamespaces> {
        MutexGuard::map(self.slots(), |slots| &mut slots.changed_namespaces)
    }

    /// Excludes a topic from the next [`Self::take_departed`], because that function's caller unloaded the
    /// topic itself.
    pub fn ignore_departure(&self, topic: &TopicName) {
        self.slots().departed.remove(topic);
    }

    /// Removes the topics whose tasks have ended by themselves, and records them as departed. Scans all
    /// loaded topics.
    pub fn sweep(&self) {
        let Slots { topics, departed, .. } = &mut *self.slots();
        let has_ended = |handle: &Handle| handle.is_closed() && handle.closed().now_or_never().is_some();
        let ended =
            topics.all().filter(|(_, slot)| matches!(slot, Slot::Loaded(handle) if has_ended(handle)));
        let ended = Vec::from_iter(ended.map(|(topic, _)| topic.clone()));
        for topic in ended {
            topics.remove(&topic);
            departed.insert(topic);
        }
    }

    /// Returns the loaded topics of a namespace.
    pub fn loaded_of(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        self.select_of(namespace, |_, slot| matches!(slot, Slot::Loaded(handle) if !handle.is_closed()))
    }

    /// Returns the topics of a namespace that are in memory or are being loaded.
    pub fn loaded_or_loading_of(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        self.select_of(namespace, |_, slot| !matches!(slot, Slot::Loaded(handle) if handle.is_closed()))
    }

    /// Unloads a topic. Its clients reconnect, which loads it again. Succeeds if the topic is not loaded.
    #[magnetar_common::boxed]
    pub async fn unload(&self, topic: &TopicName) -> Result<(), LoadError> {
        let Some(handle) = self.settled(topic).await else { return Ok(()) };
        handle.close(CloseReason::Unload).await?;
        self.forget(&handle, topic);
        Ok(())
    }

    /// Unloads a topic unless it is in use. Returns false if it is in use, and true if it was unloaded or was
    /// not loaded.
    #[magnetar_common::boxed]
    pub async fn unload_unused(&self, topic: &TopicName) -> Result<bool, LoadError> {
        let Some(handle) = self.settled(topic).await else { return Ok(true) };
        match handle.close(CloseReason::Unused).await {
            Err(TopicError::InUse(_)) => return Ok(false),
            closed => closed?,
        }
        self.forget(&handle, topic);
        Ok(true)
    }

    /// Concurrently closes every topic of a bundle that this broker is releasing, and returns their clients,
    /// which have not been redirected yet. The bundle must already be marked as not owned, so that no new
    /// load starts. Loads in progress are closed when they finish.
    pub(crate) async fn close_bundle(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
    ) -> Vec<(TopicName, Departed)> {
        let close = |topic: TopicName| async move {
            let handle = self.settled(&topic).await?;
            let departed = handle.hand_over().await;
            self.forget(&handle, &topic);
            Some((topic, departed))
        };
        let closed = join_all(self.of_bundle(namespace, range).into_iter().map(close)).await;
        closed.into_iter().flatten().collect()
    }

    /// Closes those loaded topics of a bundle that another broker has opened since they were loaded here.
    pub(crate) async fn close_taken_over(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
    ) -> Result<(), TopicError> {
        let check = |topic: TopicName| async move {
            match self.settled(&topic).await {
                Some(handle) => handle.close_if_taken_over().await,
                None => Ok(()),
            }
        };
        let topics = stream::iter(self.of_bundle(namespace, range));
        topics.map(Ok).try_for_each_concurrent(self.loads_max, check).await
    }

    /// Preloads topics before their clients arrive. For topics whose flag is true, also opens a ledger for
    /// writing. A topic that fails to load is retried on its first client request.
    pub(crate) async fn load_ahead(self: &Arc<Self>, topics: impl IntoIterator<Item = (TopicName, bool)>) {
        let load = |(topic, writable): (TopicName, bool)| async move {
            let purpose = if writable { Purpose::Publish } else { Purpose::Read };
            let loaded: Result<(), LoadError> = async {
                let handle = self.load(&topic, purpose, existing(&topic))?.await?;
                if writable { Ok(handle.prepare().await?) } else { Ok(()) }
            }
            .await;
            if let Err(error) = loaded {
                tracing::debug!(%topic, %error, "could not preload the topic; it is loaded on its first client request");
            }
        };
        stream::iter(topics).for_each_concurrent(self.loads_max, load).await;
    }

    /// Returns the bundle hashes of the loaded topics in a bundle.
    pub fn hashes(&self, namespace: &NamespaceName, range: BundleRange) -> Vec<u32> {
        self.of_bundle(namespace, range).iter().map(TopicName::bundle_hash).collect()
    }

    fn of_bundle(&self, namespace: &NamespaceName, range: BundleRange) -> Vec<TopicName> {
        self.select_of(namespace, |topic, _| range.contains(topic.bundle_hash()))
    }

    fn select_of(
        &self,
        namespace: &NamespaceName,
        is_wanted: impl Fn(&TopicName, &Slot) -> bool,
    ) -> Vec<TopicName> {
        let slots = self.slots();
        let wanted = slots.topics.of(namespace).filter(|(topic, slot)| is_wanted(topic, slot));
        wanted.map(|(topic, _)| topic.clone()).collect()
    }

    /// Closes all topics concurrently and rejects further loads. Failures are only logged, because a topic
    /// that was not closed cleanly is recovered at its next load.
    pub async fn shutdown(&self) {
        let topics = {
            let mut slots = self.slots();
            slots.closed = true;
            std::mem::take(&mut slots.topics).into_all()
        };
        let close = |(topic, slot): (TopicName, Slot)| async move {
            let handle = match slot {
                Slot::Loaded(handle) => handle,
                Slot::Loading(loading) => match loading.await {
                    Ok(handle) => handle,
                    Err(_) => return,
                },
            };
            if let Err(error) = handle.close(CloseReason::Shutdown).await {
                tracing::warn!(%topic, %error, "topic was not closed cleanly; its next load recovers it");
            }
        };
        join_all(topics.into_iter().map(close)).await;
    }

    /// Fails with `NotServed` if this broker does not own the topic. During a handover, first waits for it to
    /// finish, so that the client's next lookup finds the new owner.
    pub(super) async fn check_owned(&self, topic: &TopicName) -> Result<(), LoadError> {
        if self.ownership.is_owned(topic) {
            return Ok(());
        }
        self.ownership.settled(topic).await;
        Err(LoadError::NotServed(topic.clone()))
    }

    /// Checks whether the topic may be loaded, and then loads it on condition that the checked records have
    /// not changed.
    #[magnetar_common::boxed]
    async fn load_admitted(
        self: &Arc<Self>,
        topic: &TopicName,
        purpose: Purpose,
        intent: Intent,
    ) -> Result<Handle, LoadError> {
        for _ in 0..LOAD_ATTEMPTS {
            self.check_owned(topic).await?;
            let loading = match self.loading(topic).filter(|_| !intent.is_creation()) {
                Some(loading) => loading,
                None => {
                    self.wait_until_closed(topic).await;
                    self.load(topic, purpose, self.admit(topic, intent).await?)?
                }
            };
            match loading.await {
                Err(TopicError::NotFound) => {}
                loaded => return Ok(loaded?),
            }
            // A deletion in this process ends soon, so the load is retried. An interrupted deletion may take
            // seconds, so the load fails.
            let target = Target::Topic(topic.clone());
            if self.store.mark_of(&target).await?.is_some() && self.deletion_of(topic).is_none() {
                return Err(match intent {
                    Intent::Use => LoadError::NotFound(topic.clone()),
                    _ => target.being_deleted().into(),
                });
            }
        }
        Err(StoreError::Contended(format!("topic {topic}")).into())
    }

    /// Waits for any close or deletion of the topic that is in progress on this broker. Until it ends, the
    /// records do not show whether the topic will still exist.
    async fn wait_until_closed(&self, topic: &TopicName) {
        if let Some(closing) = self.closing(topic) {
            closing.closed().await;
        }
        if let Some(deletion) = self.deletion_of(topic) {
            deletion.triggered().await;
        }
    }

    fn deletion_of(&self, topic: &TopicName) -> Option<Signal> {
        self.slots().deleted.get(topic).cloned()
    }

    fn closing(&self, topic: &TopicName) -> Option<Handle> {
        match self.slots().topics.get(topic) {
            Some(Slot::Loaded(handle)) if handle.is_closed() => Some(handle.clone()),
            _ => None,
        }
    }

    fn loading(&self, topic: &TopicName) -> Option<Loading> {
        match self.slots().topics.get(topic) {
            Some(Slot::Loading(loading)) if !matches!(loading.peek(), Some(Err(_))) => Some(loading.clone()),
            _ => None,
        }
    }

    fn load(
        self: &Arc<Self>,
        topic: &TopicName,
        purpose: Purpose,
        conditions: Conditions,
    ) -> Result<Loading, LoadError> {
        let mut slots = self.slots();
        if slots.closed {
            return Err(LoadError::ShuttingDown);
        }
        // Ownership is checked under the lock that a handover takes to list its topics, so no load can start
        // unnoticed after that.
        if !self.ownership.is_owned(topic) {
            return Err(LoadError::NotServed(topic.clone()));
        }
        let previous = match slots.topics.get(topic) {
            Some(Slot::Loaded(handle)) if !handle.is_closed() => {
                return Ok(std::future::ready(Ok(handle.clone())).boxed().shared());
            }
            Some(Slot::Loading(loading)) if !matches!(loading.peek(), Some(Err(_))) => {
                return Ok(loading.clone());
            }
            Some(Slot::Loaded(handle)) => Some(handle.clone()),
            _ => None,
        };
        if previous.is_some() {
            // The previous instance is recorded as departed now, because the new load may fail.
            slots.departed.insert(topic.clone());
        }
        // The deletion is read under the lock. A deletion that starts later waits for this load, so this load
        // must not wait for it.
        let deletion = slots.deleted.get(topic).cloned();
        let loading = self.start_load(topic.clone(), purpose, conditions, previous, deletion);
        slots.topics.insert(topic, Slot::Loading(loading.clone()));
        Ok(loading)
    }

    /// Starts a load in its own task, so that a cancelled caller cannot leave the topic half open.
    fn start_load(
        self: &Arc<Self>,
        topic: TopicName,
        purpose: Purpose,
        conditions: Conditions,
        previous: Option<Handle>,
        deletion: Option<Signal>,
    ) -> Loading {
        let registry = Arc::clone(self);
        let load = tokio::spawn(async move {
            if let Some(previous) = previous {
                previous.closed().await;
            }
            if let Some(deletion) = deletion {
                deletion.triggered().await;
            }
            let permit = registry.loads.acquire().await;
            let result = registry.load_as_owner(&topic, purpose, conditions).await;
            drop(permit);
            registry.settle(&topic, &result);
            if let Ok(handle) = &result {
                registry.loader.loaded(topic, handle.clone()).await;
            }
            result
        });
        let outcome = async move {
            load.await.unwrap_or_else(|error| {
                tracing::error!(%error, "loading a topic panicked");
                Err(TopicError::NotReady(
                    "the topic could not be loaded because of a bug in the broker".into(),
                ))
            })
        };
        outcome.boxed().shared()
    }

    /// Loads and prepares a topic. It is closed again if that fails, or unless this broker was its owner during the whole load.
    ///
    /// A load takes the ledgers and each cursor over separately. If the loads of two brokers overlapped, or a
    /// former owner loaded last, one broker could confirm acknowledgements that the other one does not know.
    async fn load_as_owner(
        &self,
        topic: &TopicName,
        purpose: Purpose,
        conditions: Conditions,
    ) -> Result<Handle, TopicError> {
        let stayed_owner = self.ownership.continuity_check(topic);
        let load = |conditions| self.loader.load_if(topic.clone(), purpose, conditions);
        let handle = self.while_owner(topic, conditions, load).await?;
        let reason = match stayed_owner.await {
            Ok(true) => match self.prepare(topic, &handle).await {
                Ok(()) => return Ok(handle),
                Err(error) => format!("could not create the topic's first subscriptions: {error}"),
            },
            Ok(false) => NO_LONGER_OWNER.to_owned(),
            Err(error) => format!("could not check that this broker still owns the topic: {error}"),
        };
        if let Err(error) = handle.close(CloseReason::Unload).await {
            tracing::debug!(%topic, %error, "topic was not closed cleanly; its next load recovers it");
        }
        Err(TopicError::NotReady(reason))
    }

    async fn prepare(&self, topic: &TopicName, handle: &Handle) -> Result<(), TopicError> {
        match self.preparer.get() {
            Some(preparer) => preparer.prepare(topic, handle).await,
            None => Ok(()),
        }
    }

    /// Runs a takeover of the topic with the further condition that this broker stays its owner. A broker that was paused
    /// past its lease would otherwise fence the next owner. Fails with `NotFound` only if one of `conditions` fails.
    pub(super) async fn while_owner<T>(
        &self,
        topic: &TopicName,
        conditions: Conditions,
        take_over: impl Fn(Conditions) -> BoxFuture<'static, Result<T, TopicError>>,
    ) -> Result<T, TopicError> {
        let mut failed_with = None;
        for _ in 0..LOAD_ATTEMPTS {
            let checks = self.ownership.owner_checks(topic).await.map_err(|error| {
                TopicError::NotReady(format!(
                    "could not check that this broker still owns the topic: {error}"
                ))
            })?;
            let Some(checks) = checks else { break };
            if failed_with.as_ref() == Some(&checks) {
                return Err(TopicError::NotFound);
            }
            let mut conditions = conditions.clone();
            conditions.to_open.extend_from_slice(&checks);
            match take_over(conditions).await {
                // A split changes the ownership record without changing the owner.
                Err(TopicError::NotFound) => failed_with = Some(checks),
                outcome => return outcome,
            }
        }
        Err(TopicError::NotReady(NO_LONGER_OWNER.to_owned()))
    }

    fn settle(&self, topic: &TopicName, result: &Result<Handle, TopicError>) {
        let mut slots = self.slots();
        if slots.closed {
            // The shutdown holds this load's future and closes the resulting topic.
            return;
        }
        match result {
            Ok(handle) => {
                slots.topics.insert(topic, Slot::Loaded(handle.clone()));
                slots.segments.extend((topic.form() == Form::Segment).then(|| handle.clone()));
            }
            Err(error) => {
                // The loader has already logged the error with rate limiting, because an outage of bookies or
                // etcd affects all topics.
                tracing::debug!(%topic, %error, "could not load the topic; its clients will retry");
                slots.topics.remove(topic);
            }
        }
    }

    /// Returns the topic's handle if it is loaded, after waiting for a load in progress.
    async fn settled(&self, topic: &TopicName) -> Option<Handle> {
        let slot = self.slots().topics.get(topic).cloned();
        match slot? {
            Slot::Loaded(handle) => (!handle.is_closed()).then_some(handle),
            Slot::Loading(loading) => loading.await.ok(),
        }
    }

    pub(super) fn forget(&self, closed: &Handle, topic: &TopicName) {
        let mut slots = self.slots();
        if matches!(slots.topics.get(topic), Some(Slot::Loaded(handle)) if handle.same_topic(closed)) {
            slots.topics.remove(topic);
            slots.departed.insert(topic.clone());
        }
    }

    pub(super) fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock()
    }
}
