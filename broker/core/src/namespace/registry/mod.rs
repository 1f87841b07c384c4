//! The topics in memory: each is loaded on first use, and closed here.

mod admission;
mod deleting;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use futures::stream::{self, StreamExt};
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_topic::{CloseReason, Departed, Handle, TopicError};
use magnetar_common::bundles::BundleRange;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use self::admission::{Intent, existing};
use super::error::{LoadError, StoreError};
use super::loading::{LoadTopic, Purpose};
use super::marks::Target;
use super::ownership::Ownership;
use super::store::NamespaceStore;

/// Attempts to load a topic while the records that it depends on keep changing.
const LOAD_ATTEMPTS: usize = 8;

/// Topics that are opened at a time: enough to hide the latency of metadata and bookies, few enough that a broker that takes
/// over thousands of topics leaves both to the topics that are open already.
const LOADS_AT_A_TIME: usize = 64;

/// What first use may create, unless a namespace's policies say otherwise.
#[derive(Clone, Copy, Debug)]
pub struct AutoCreate {
    pub topics: bool,
    pub partitions_max: u32,
}

/// A topic is here at most once, and a new load begins only when the last task of that topic has ended.
pub struct TopicRegistry {
    store: NamespaceStore,
    loader: Arc<dyn LoadTopic>,
    auto_create: AutoCreate,
    ownership: Arc<dyn Ownership>,
    loads: Semaphore,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    /// No load begins any more.
    closed: bool,
    topics: HashMap<TopicName, Slot>,
    /// Those of the loaded topics that are segments, and those that have closed since the last [`TopicRegistry::busy_segments`].
    segments: Vec<Handle>,
    /// See [`TopicRegistry::take_departed`].
    departed: HashSet<TopicName>,
    /// Topics that are being deleted, with their policies and schemas; the signal is given at the end.
    deleted: HashMap<TopicName, Signal>,
}

type Loading = Shared<BoxFuture<'static, Result<Handle, TopicError>>>;

#[derive(Clone)]
enum Slot {
    Loading(Loading),
    /// Its task may have ended by itself since.
    Loaded(Handle),
}

impl TopicRegistry {
    pub fn new(
        store: NamespaceStore,
        loader: Arc<dyn LoadTopic>,
        auto_create: AutoCreate,
        ownership: Arc<dyn Ownership>,
    ) -> Arc<Self> {
        let (loads, slots) = (Semaphore::new(LOADS_AT_A_TIME), Mutex::default());
        Arc::new(TopicRegistry { store, loader, auto_create, ownership, loads, slots })
    }

    /// The topic's handle; loads it if it is not in memory, and creates it first if `create` and the namespace's
    /// policies allow. Concurrent calls share one load. Cancel-safe: a load that began goes on.
    pub async fn get_or_load(self: &Arc<Self>, topic: &TopicName, create: bool) -> Result<Handle, LoadError> {
        self.get_or_load_for(topic, create, Purpose::Read).await
    }

    /// [`Self::get_or_load`] for a use that is known. The first caller checks whether the topic may be loaded; others share the load.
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

    /// The topic by which this broker tests itself. Its namespace has no record, so none is checked.
    pub async fn heartbeat(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        match self.get(topic) {
            Some(handle) => Ok(handle),
            None => Ok(self.load(topic, Purpose::Publish, Conditions::NONE)?.await?),
        }
    }

    /// For a scalable topic's controller, which knows that the segment is to be there: creates it if it is not.
    pub(crate) async fn load_segment(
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

    /// The same; `None` if it is not there.
    pub(crate) async fn load_stored(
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

    /// The active segments in memory in which something has happened lately. Wakes none, and looks at no other topic.
    pub(crate) fn busy_segments(&self, now: Duration) -> Vec<Handle> {
        let segments = &mut self.slots().segments;
        segments.retain(|segment| !segment.is_closed() && !segment.is_terminated());
        segments.iter().filter(|segment| segment.last_gauges(now).1).cloned().collect()
    }

    /// Creates a plain topic, or a partition, whatever the policies say of first use; `Exists` if it is there.
    pub async fn create(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        self.load_admitted(topic, Purpose::Read, Intent::Create).await
    }

    /// The topic's handle if it is in memory.
    pub fn get(&self, topic: &TopicName) -> Option<Handle> {
        match self.slots().topics.get(topic) {
            Some(Slot::Loaded(handle)) if !handle.is_closed() => Some(handle.clone()),
            _ => None,
        }
    }

    /// Every topic in memory, in no order.
    pub fn loaded(&self) -> Vec<Handle> {
        let slots = self.slots();
        let live = slots.topics.values().filter_map(|slot| match slot {
            Slot::Loaded(handle) if !handle.is_closed() => Some(handle.clone()),
            _ => None,
        });
        live.collect()
    }

    /// The same without a list. Loads wait meanwhile.
    pub(crate) fn each_loaded(&self, mut visit: impl FnMut(&TopicName, &Handle)) {
        for (topic, slot) in &self.slots().topics {
            if let Slot::Loaded(handle) = slot {
                visit(topic, handle);
            }
        }
    }

    /// The topics that have left memory since the last call. Those that ended by themselves count after [`Self::sweep`].
    pub(crate) fn take_departed(&self) -> HashSet<TopicName> {
        std::mem::take(&mut self.slots().departed)
    }

    /// The caller of [`Self::take_departed`] has unloaded this one itself.
    pub(crate) fn ignore_departure(&self, topic: &TopicName) {
        self.slots().departed.remove(topic);
    }

    /// Finds the topics that have ended by themselves. Goes through all that are in memory.
    pub(crate) fn sweep(&self) {
        let Slots { topics, departed, .. } = &mut *self.slots();
        let has_ended = |handle: &Handle| handle.is_closed() && handle.closed().now_or_never().is_some();
        let ended = topics.extract_if(|_, slot| matches!(slot, Slot::Loaded(handle) if has_ended(handle)));
        departed.extend(ended.map(|(topic, _)| topic));
    }

    /// The topics of a namespace that are in memory.
    pub fn loaded_of(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let names = self.loaded().into_iter().filter_map(|handle| handle.name().parse::<TopicName>().ok());
        names.filter(|topic| topic.namespace() == namespace).collect()
    }

    /// Returns the topics of a namespace that are in memory or are being loaded.
    pub(crate) fn loaded_or_loading_of(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let slots = self.slots();
        let open = slots
            .topics
            .iter()
            .filter(|(_, slot)| !matches!(slot, Slot::Loaded(handle) if handle.is_closed()));
        open.map(|(topic, _)| topic).filter(|topic| topic.namespace() == namespace).cloned().collect()
    }

    /// Closes the topic's task; its clients come back and load it anew. A topic not in memory is fine.
    pub async fn unload(&self, topic: &TopicName) -> Result<(), LoadError> {
        let Some(handle) = self.settled(topic).await else { return Ok(()) };
        handle.close(CloseReason::Unload).await?;
        self.forget(&handle, topic);
        Ok(())
    }

    /// Closes the topic's task unless it is in use; false if it is. A topic not in memory is fine.
    pub async fn unload_unused(&self, topic: &TopicName) -> Result<bool, LoadError> {
        let Some(handle) = self.settled(topic).await else { return Ok(true) };
        match handle.close(CloseReason::Unused).await {
            Err(TopicError::InUse(_)) => return Ok(false),
            closed => closed?,
        }
        self.forget(&handle, topic);
        Ok(true)
    }

    /// Closes every topic of a bundle that this broker gives up, all at the same time, and gives their clients, which have
    /// not been told where to go yet. The bundle must not be owned any more: then no load begins, and those under way are closed when
    /// they end.
    pub async fn close_bundle(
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

    /// Loads topics ahead of their clients; for those of which it says so, a ledger to write to is opened too. What cannot be
    /// loaded is left to its clients' first requests.
    pub async fn load_ahead(self: &Arc<Self>, topics: impl IntoIterator<Item = (TopicName, bool)>) {
        let load = |(topic, writable): (TopicName, bool)| async move {
            let purpose = if writable { Purpose::Publish } else { Purpose::Read };
            let loaded: Result<(), LoadError> = async {
                let handle = self.load(&topic, purpose, existing(&topic))?.await?;
                if writable { Ok(handle.prepare().await?) } else { Ok(()) }
            }
            .await;
            if let Err(error) = loaded {
                tracing::debug!(%topic, %error, "load a topic ahead of its clients");
            }
        };
        stream::iter(topics).for_each_concurrent(LOADS_AT_A_TIME, load).await;
    }

    /// The hashes of a bundle's topics in memory.
    pub fn hashes(&self, namespace: &NamespaceName, range: BundleRange) -> Vec<u32> {
        self.of_bundle(namespace, range).iter().map(TopicName::bundle_hash).collect()
    }

    fn of_bundle(&self, namespace: &NamespaceName, range: BundleRange) -> Vec<TopicName> {
        let slots = self.slots();
        let of_bundle =
            |topic: &&TopicName| topic.namespace() == namespace && range.contains(topic.bundle_hash());
        slots.topics.keys().filter(of_bundle).cloned().collect()
    }

    /// Closes every topic, all at the same time, and lets no new one in. Failures are logged: a topic that could not
    /// be closed is recovered at its next load.
    pub async fn shutdown(&self) {
        let topics = {
            let mut slots = self.slots();
            slots.closed = true;
            std::mem::take(&mut slots.topics)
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

    /// A request for a topic that is just being handed over waits until it is, so that the next lookup finds its new owner.
    async fn check_owned(&self, topic: &TopicName) -> Result<(), LoadError> {
        if self.ownership.is_owned(topic) {
            return Ok(());
        }
        self.ownership.settled(topic).await;
        Err(LoadError::NotServed(topic.clone()))
    }

    /// Checks whether the topic may be loaded, then loads it on the condition that what was checked still holds.
    #[magnetar_common::boxed]
    async fn load_admitted<'a>(
        self: &'a Arc<Self>,
        topic: &'a TopicName,
        purpose: Purpose,
        intent: Intent,
    ) -> Result<Handle, LoadError> {
        for _ in 0..LOAD_ATTEMPTS {
            self.check_owned(topic).await?;
            let loading = match self.loading(topic).filter(|_| intent != Intent::Create) {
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
            // A deletion in this process ends soon. One that was interrupted may take seconds.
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

    /// Waits for a close or a deletion that is under way here. Until then the records do not show whether the topic stays.
    async fn wait_until_closed(&self, topic: &TopicName) {
        if let Some(closing) = self.closing(topic) {
            closing.closed().await;
        }
        if let Some(deletion) = self.deletion_of(topic) {
            deletion.given().await;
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
        // Under the same lock as the list of topics to close: no load slips in behind a hand-over.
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
            // The new load may fail.
            slots.departed.insert(topic.clone());
        }
        // Read under the lock: a deletion that begins later waits for this load, so this load must not wait for it.
        let deletion = slots.deleted.get(topic).cloned();
        let loading = self.start_load(topic.clone(), purpose, conditions, previous, deletion);
        slots.topics.insert(topic.clone(), Slot::Loading(loading.clone()));
        Ok(loading)
    }

    /// The load runs in a task of its own, so that no caller's cancellation leaves a topic half open.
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
                deletion.given().await;
            }
            let permit = registry.loads.acquire().await;
            let result = registry.loader.load_if(topic.clone(), purpose, conditions).await;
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

    fn settle(&self, topic: &TopicName, result: &Result<Handle, TopicError>) {
        let mut slots = self.slots();
        if slots.closed {
            // The shutdown holds the load and closes what comes of it.
            return;
        }
        match result {
            Ok(handle) => {
                slots.topics.insert(topic.clone(), Slot::Loaded(handle.clone()));
                slots.segments.extend((topic.form() == Form::Segment).then(|| handle.clone()));
            }
            Err(error) => {
                // The loader has logged it: without bookies or etcd it is the same for all topics.
                tracing::debug!(%topic, %error, "topic was not loaded; its clients will try again");
                slots.topics.remove(topic);
            }
        }
    }

    /// The topic's handle, after a load that is under way has ended.
    async fn settled(&self, topic: &TopicName) -> Option<Handle> {
        let slot = self.slots().topics.get(topic).cloned();
        match slot? {
            Slot::Loaded(handle) => (!handle.is_closed()).then_some(handle),
            Slot::Loading(loading) => loading.await.ok(),
        }
    }

    fn forget(&self, closed: &Handle, topic: &TopicName) {
        let mut slots = self.slots();
        if matches!(slots.topics.get(topic), Some(Slot::Loaded(handle)) if handle.same_topic(closed)) {
            slots.topics.remove(topic);
            slots.departed.insert(topic.clone());
        }
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock()
    }
}
