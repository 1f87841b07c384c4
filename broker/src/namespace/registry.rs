//! The topics in memory: loaded on first use, closed and deleted here.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use futures::stream::{self, StreamExt};
use magnetar_common::bundles::BundleRange;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Domain, Form, NamespaceName, TopicName};
use tokio::sync::Semaphore;

use super::error::{LoadError, StoreError};
use super::loading::{LoadTopic, Purpose};
use super::ownership::Ownership;
use super::policies::{PartitionedTopicMetadata, Policies};
use super::store::NamespaceStore;
use crate::topic::{CloseReason, Departed, Handle, TopicError};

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
        self.check_owned(topic).await?;
        if !self.is_loading(topic) {
            // A topic that is being deleted exists until it has closed; it must not be loaded again meanwhile.
            if let Some(closing) = self.closing(topic) {
                closing.closed().await;
            }
            self.admit(topic, create).await?;
        }
        Ok(self.load(topic, purpose)?.await?)
    }

    /// The topic by which this broker tests itself. Its namespace has no record, so none is checked.
    pub async fn heartbeat(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        match self.get(topic) {
            Some(handle) => Ok(handle),
            None => Ok(self.load(topic, Purpose::Publish)?.await?),
        }
    }

    /// For a scalable topic's controller, which knows that the segment is to be there: creates it if it is not.
    pub(crate) async fn load_segment(
        self: &Arc<Self>,
        segment: &TopicName,
        purpose: Purpose,
    ) -> Result<Handle, LoadError> {
        self.check_owned(segment).await?;
        Ok(self.load(segment, purpose)?.await?)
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
        self.check_owned(topic).await?;
        self.policies(topic).await?;
        let partitioned = topic.partition().is_none() && self.store.partitions(topic).await?.is_some();
        if partitioned || self.store.topic_exists(topic).await? {
            return Err(StoreError::Exists(format!("topic {topic}")).into());
        }
        self.store.check_regular(topic).await?;
        // Partitions were counted with their topic; a name that only looks like one was not.
        let is_counted = match topic.partition() {
            Some(number) => self
                .store
                .partitions(&topic.without_partition())
                .await?
                .is_some_and(|record| number < record.partitions),
            None => false,
        };
        if !is_counted {
            self.check_room(topic).await?;
        }
        Ok(self.load(topic, Purpose::Read)?.await?)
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

    /// How many partitions clients shall see: 0 for a plain topic. With `create`, a missing topic gets its
    /// partitioned-topic record here if that is what its first use creates.
    pub async fn partitions_for_use(&self, topic: &TopicName, create: bool) -> Result<u32, LoadError> {
        let policies = self.policies(topic).await?;
        if topic.form() == Form::Scalable {
            self.store.check_regular(topic).await?;
        }
        if topic.partition().is_some() || topic.form() == Form::Segment {
            return Ok(0);
        }
        if let Some(record) = self.store.partitions(topic).await? {
            if record.deleted {
                return Err(LoadError::NotFound(topic.clone()));
            }
            return Ok(record.partitions);
        }
        if self.store.topic_exists(topic).await? || self.get(topic).is_some() {
            return Ok(0);
        }
        if !(create && self.may_create(&policies)) {
            return Err(LoadError::NotFound(topic.clone()));
        }
        match partitions_at_creation(&policies) {
            0 => Ok(0),
            partitions => self.create_partitions(topic, partitions).await,
        }
    }

    /// `None` if first use may not create the topic; else the partitions that its namespace's policies ask for, or 0.
    pub(crate) async fn first_use(&self, topic: &TopicName) -> Result<Option<u32>, LoadError> {
        let policies = self.policies(topic).await?;
        Ok(self.may_create(&policies).then(|| partitions_at_creation(&policies)))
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

    /// Deletes the topic with all its data and subscriptions, and runs `left` before the topic can be loaded
    /// anew. `InUse` with clients connected unless forced.
    pub async fn delete<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        force: bool,
        left: impl Future<Output = T>,
    ) -> Result<T, LoadError> {
        self.delete_for(topic, CloseReason::Delete { force }, left).await
    }

    /// The same if the topic's policies have it deleted; `None` if not. `before`: for how long it had not been used when it was
    /// loaded.
    pub async fn delete_inactive<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        before: Duration,
        left: impl Future<Output = T>,
    ) -> Result<Option<T>, LoadError> {
        match self.delete_for(topic, CloseReason::Inactive { before }, left).await {
            Err(LoadError::Topic(TopicError::InUse(_)) | LoadError::NotFound(_)) => Ok(None),
            deleted => deleted.map(Some),
        }
    }

    async fn delete_for<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        reason: CloseReason,
        left: impl Future<Output = T>,
    ) -> Result<T, LoadError> {
        // A partition can exist although the record that counts it is gone or smaller: it must go away all the same.
        let handle = match self.settled(topic).await {
            Some(handle) => handle,
            None if self.store.topic_exists(topic).await? => self.load(topic, Purpose::Read)?.await?,
            None => return Err(LoadError::NotFound(topic.clone())),
        };
        let _deleting = Deleting::begin(self, topic).await;
        // A broker that slept past its lease would delete what the next owner has.
        self.check_owned(topic).await?;
        handle.close(reason).await?;
        let left = left.await;
        self.forget(&handle, topic);
        Ok(left)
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
                let handle = self.load(&topic, purpose)?.await?;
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

    async fn admit(&self, topic: &TopicName, create: bool) -> Result<(), LoadError> {
        let policies = self.policies(topic).await?;
        match topic.form() {
            Form::Regular => {}
            Form::Scalable => return Ok(self.store.check_regular(topic).await?),
            Form::Segment => return self.admit_segment(topic).await,
        }
        let base = topic.without_partition();
        match (self.store.partitions(&base).await?, topic.partition()) {
            (Some(record), _) if record.deleted => return Err(LoadError::NotFound(topic.clone())),
            (Some(record), Some(partition)) if partition < record.partitions => return Ok(()),
            // One that is being added is not counted yet.
            (Some(_), Some(_)) if !create && self.store.topic_exists(topic).await? => return Ok(()),
            (Some(record), Some(_)) => {
                return Err(LoadError::NoSuchPartition { topic: base, partitions: record.partitions });
            }
            (Some(_), None) => return Err(LoadError::Partitioned(base)),
            (None, _) => {}
        }
        if self.store.topic_exists(topic).await? {
            return Ok(());
        }
        self.store.check_regular(topic).await?;
        if !(create && self.may_create(&policies)) {
            return Err(LoadError::NotFound(topic.clone()));
        }
        self.check_room(topic).await
    }

    /// An active segment appears on first use. A sealed one must not: it would take messages again.
    async fn admit_segment(&self, name: &TopicName) -> Result<(), LoadError> {
        let layout = self.store.scalable_in_use(name).await?.map(|record| record.layout);
        let segment = layout.as_ref().and_then(|layout| {
            layout.get(name.segment()?).filter(|segment| layout.name_of(name, segment) == *name)
        });
        match segment {
            Some(segment) if segment.is_active() || self.store.topic_exists(name).await? => Ok(()),
            _ => Err(LoadError::NotFound(name.clone())),
        }
    }

    /// Whether the namespace may have one more topic. Non-persistent ones do not count.
    async fn check_room(&self, topic: &TopicName) -> Result<(), LoadError> {
        match topic.domain() {
            Domain::Persistent => Ok(self.store.check_room(topic.namespace(), 1).await?),
            Domain::NonPersistent => Ok(()),
        }
    }

    async fn policies(&self, topic: &TopicName) -> Result<Policies, LoadError> {
        match self.store.policies_in_force(topic.namespace()).await? {
            Some(policies) if !policies.deleted => Ok(policies),
            _ => Err(LoadError::UnknownNamespace(topic.namespace().clone())),
        }
    }

    fn may_create(&self, policies: &Policies) -> bool {
        let allowed = policies.auto_topic_creation.as_ref().map(|rule| rule.allow_auto_topic_creation);
        allowed.unwrap_or(self.auto_create.topics)
    }

    async fn create_partitions(&self, topic: &TopicName, partitions: u32) -> Result<u32, LoadError> {
        let record = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        match self.store.create_partitioned(topic, &record, self.auto_create.partitions_max).await {
            Ok(()) => Ok(partitions),
            // Another request was faster; what is stored counts.
            Err(StoreError::Exists(_)) => {
                Ok(self.store.partitions(topic).await?.map_or(0, |record| record.partitions))
            }
            Err(other) => Err(other.into()),
        }
    }

    fn closing(&self, topic: &TopicName) -> Option<Handle> {
        match self.slots().topics.get(topic) {
            Some(Slot::Loaded(handle)) if handle.is_closed() => Some(handle.clone()),
            _ => None,
        }
    }

    fn is_loading(&self, topic: &TopicName) -> bool {
        let slots = self.slots();
        matches!(slots.topics.get(topic), Some(Slot::Loading(loading)) if !matches!(loading.peek(), Some(Err(_))))
    }

    fn load(self: &Arc<Self>, topic: &TopicName, purpose: Purpose) -> Result<Loading, LoadError> {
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
        let loading = self.start_load(topic.clone(), purpose, previous);
        slots.topics.insert(topic.clone(), Slot::Loading(loading.clone()));
        Ok(loading)
    }

    /// The load runs in a task of its own, so that no caller's cancellation leaves a topic half open.
    fn start_load(self: &Arc<Self>, topic: TopicName, purpose: Purpose, previous: Option<Handle>) -> Loading {
        let registry = Arc::clone(self);
        let load = tokio::spawn(async move {
            if let Some(previous) = previous {
                previous.closed().await;
            }
            let deleted = registry.slots().deleted.get(&topic).cloned();
            if let Some(deleted) = deleted {
                deleted.given().await;
            }
            let permit = registry.loads.acquire().await;
            let result = registry.loader.load(topic.clone(), purpose).await;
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
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Holds back the next load of a topic until it is dropped.
struct Deleting<'a> {
    registry: &'a TopicRegistry,
    topic: &'a TopicName,
    ended: Signal,
}

impl<'a> Deleting<'a> {
    /// One after the other, if several want to delete it.
    async fn begin(registry: &'a TopicRegistry, topic: &'a TopicName) -> Self {
        loop {
            let other = {
                let deleted = &mut registry.slots().deleted;
                match deleted.get(topic) {
                    Some(other) => other.clone(),
                    None => {
                        let ended = Signal::new();
                        deleted.insert(topic.clone(), ended.clone());
                        return Deleting { registry, topic, ended };
                    }
                }
            };
            other.given().await;
        }
    }
}

impl Drop for Deleting<'_> {
    fn drop(&mut self) {
        self.registry.slots().deleted.remove(self.topic);
        self.ended.give();
    }
}

/// Partitions of a topic that its first use creates; 0 for a plain one.
fn partitions_at_creation(policies: &Policies) -> u32 {
    match &policies.auto_topic_creation {
        Some(rule) if rule.topic_type.as_deref() == Some("partitioned") => {
            rule.default_num_partitions.unwrap_or(1)
        }
        _ => 0,
    }
}
