//! Streams a topic's layout to followers on any broker. The layout comes from the scalable topic's record or,
//! without a record, from the regular topic of the same name.
//!
//! One metadata watch serves all topics, and all followers of a topic share each read of its record.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::{LoadError, StoreError, scalable_topic_of};
use magnetar_broker_metadata::scalable::{Layout, Properties};
use magnetar_common::layout;
use magnetar_common::metadata::WatchEvent;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::Scalable;
use super::growth::PartitionWatch;

/// Delay before a failed read is retried. Followers keep their current layout in the meantime.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A layout and its topic's creation time, which distinguishes topics of the same name. The time is `None`
/// for a regular topic.
type TopicLayout = (Arc<Layout>, Option<u64>);

/// The scalable topics and namespaces that clients of this broker follow.
#[derive(Default)]
pub struct Feeds {
    topics: WeakMap<TopicName, FollowedTopic>,
    /// The change counters for each namespace's list of scalable topics.
    namespaces: WeakMap<NamespaceName, Changes>,
}

/// A map of weak references. Each value lives as long as a caller holds it.
struct WeakMap<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        WeakMap(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash, V: Default> WeakMap<K, V> {
    fn all(&self) -> MutexGuard<'_, HashMap<K, Weak<V>>> {
        self.0.lock()
    }

    fn get(&self, key: &K) -> Option<Arc<V>> {
        self.all().get(key)?.upgrade()
    }

    fn hold(&self, key: &K) -> Arc<V> {
        let mut all = self.all();
        // Dead entries are removed only when the map would otherwise grow.
        if all.len() == all.capacity() {
            all.retain(|_, value| value.strong_count() > 0);
        }
        let value = all.get(key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key.clone(), Arc::downgrade(&value));
        value
    }
}

/// A counter of possible changes that callers can wait on.
#[derive(Default)]
pub struct Changes(watch::Sender<u64>);

impl Changes {
    pub fn count(&self) -> u64 {
        *self.0.borrow()
    }

    fn note(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    /// Resolves when the counter differs from `count`. Cancel-safe.
    pub async fn since(&self, count: u64) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|now| *now != count).await;
    }
}

#[derive(Default)]
struct FollowedTopic {
    changes: Changes,
    /// The last layout that was read, with the change count at that time. The lock is held during a read, so
    /// that an older result cannot overwrite a newer one.
    last: tokio::sync::Mutex<Option<(u64, Option<TopicLayout>)>>,
}

impl FollowedTopic {
    /// Returns the layout in the topic's record. `fresh` bypasses the cache, because the watch may not have
    /// reported the latest change yet.
    async fn read(
        &self,
        service: &BrokerService,
        topic: &TopicName,
        fresh: bool,
    ) -> Result<Option<TopicLayout>, StoreError> {
        let mut last = self.last.lock().await;
        let count = self.changes.count();
        if let Some((_, found)) = last.as_ref().filter(|(read_after, _)| *read_after == count && !fresh) {
            return Ok(found.clone());
        }
        let record = service.store.scalable_in_use(topic).await?;
        if record.as_ref().is_some_and(|record| fresh && record.pending.is_some()) {
            // The controller may have crashed during the change, and this broker may be its successor.
            Scalable::of(service).review_requests.add(topic);
        }
        let found = record.map(|record| (Arc::new(record.layout), Some(record.created_ms)));
        *last = Some((count, found.clone()));
        Ok(found)
    }
}

impl Feeds {
    pub(super) fn note_changed(&self, topic: &TopicName) {
        self.topics.get(topic).inspect(|followed| followed.changes.note());
    }

    /// Returns a counter of the creations and deletions of scalable topics in a namespace. It counts for as
    /// long as the caller holds it.
    pub fn of_namespace(&self, namespace: &NamespaceName) -> Arc<Changes> {
        self.namespaces.hold(namespace)
    }

    fn note_all(&self) {
        for followed in self.topics.all().values().filter_map(Weak::upgrade) {
            followed.changes.note();
        }
        for changes in self.namespaces.all().values().filter_map(Weak::upgrade) {
            changes.note();
        }
    }
}

/// Watches the records of scalable topics, and notifies layout followers, the review scheduler and the
/// supervisor of changes by any broker. The watch starts with this call and runs until `stop` is signalled.
pub fn follow_records(service: Arc<BrokerService>, stop: Signal) -> impl Future<Output = ()> + Send {
    let mut watch = service.metadata.watch(layout::SCALABLE_TOPICS);
    async move {
        let feeds = &Scalable::of(&service).feeds;
        let review_requests = &Scalable::of(&service).review_requests;
        loop {
            let event = tokio::select! {
                () = stop.triggered() => return,
                event = watch.next() => event,
            };
            let (key, is_listed_anew) = match event {
                None => return,
                Some(WatchEvent::Changed { key, created, .. }) => (key, created),
                Some(WatchEvent::Deleted { key }) => (key, true),
                Some(WatchEvent::Resync) => {
                    feeds.note_all();
                    review_requests.add_all();
                    Scalable::of(&service).changed_records.add_all();
                    continue;
                }
            };
            let Some(topic) = scalable_topic_of(&key) else { continue };
            feeds.note_changed(&topic);
            feeds
                .namespaces
                .get(topic.namespace())
                .filter(|_| is_listed_anew)
                .inspect(|changes| changes.note());
            review_requests.add(&topic);
            Scalable::of(&service).changed_records.add(&topic);
        }
    }
}

/// One follower's subscription to a topic's layout.
pub struct LayoutFeed {
    service: Arc<BrokerService>,
    topic: TopicName,
    found: TopicLayout,
    followed: Arc<FollowedTopic>,
    /// The change count that `found` reflects.
    seen: u64,
    /// The watch for added partitions. It is set only while the topic is a regular partitioned topic.
    growth: Option<PartitionWatch>,
}

impl LayoutFeed {
    /// Starts following a topic's layout. `name` is `topic://…` or `persistent://…`, and either form finds a
    /// scalable or a regular topic. With `create`, a missing topic may be auto-created as the kind that
    /// `name` indicates.
    #[magnetar_common::boxed]
    pub async fn open(
        service: &Arc<BrokerService>,
        name: &TopicName,
        create: bool,
    ) -> Result<Self, LoadError> {
        let topic = name.scalable();
        let followed = Scalable::of(service).feeds.topics.hold(&topic);
        let seen = followed.changes.count();
        let feed = |found, growth| LayoutFeed {
            service: Arc::clone(service),
            topic: topic.clone(),
            found,
            followed: Arc::clone(&followed),
            seen,
            growth,
        };
        if let Some(found) = followed.read(service, &topic, true).await? {
            return Ok(feed(found, None));
        }
        let regular = name.whole();
        let is_scalable = name.form() == Form::Scalable;
        match service.topics.partitions_for_use(&regular, create && !is_scalable).await {
            Ok(partitions) => {
                let growth = OptionFuture::from(
                    (partitions > 0).then(|| PartitionWatch::of(service, regular, partitions)),
                );
                let layout = Layout::of_regular(partitions, service.clock.unix_ms());
                Ok(feed((Arc::new(layout), None), growth.await.transpose()?))
            }
            Err(LoadError::NotFound(_)) => {
                if create && service.topics.first_use(&regular).await?.is_some() {
                    match super::create(service, &topic, 1, Properties::new()).await {
                        // `Exists` means that another client created the topic first.
                        Ok(()) | Err(LoadError::Store(StoreError::Exists(_))) => {}
                        Err(error) => return Err(error),
                    }
                }
                let found = followed.read(service, &topic, true).await?;
                Ok(feed(found.ok_or_else(|| LoadError::NotFound(name.clone()))?, None))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the topic's name in the form `topic://…`, even for a regular topic.
    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    pub fn layout(&self) -> &Arc<Layout> {
        &self.found.0
    }

    pub(super) fn is_scalable(&self) -> bool {
        self.found.1.is_some()
    }

    /// Waits for a new layout. Returns true if the topic was deleted and the layout belongs to a new topic of
    /// the same name. Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        loop {
            let grown = OptionFuture::from(self.growth.as_mut().map(|growth| growth.next(&self.service)));
            tokio::select! {
                Some(partitions) = grown => {
                    self.found.0 = Arc::new(Layout::of_regular(partitions, self.service.clock.unix_ms()));
                    return false;
                }
                () = self.followed.changes.since(self.seen) => {}
            }
            let count = self.followed.changes.count();
            let read = self.followed.read(&self.service, &self.topic, false).await;
            let Ok(found) = read else {
                self.service.clock.sleep(RETRY_DELAY).await;
                continue;
            };
            self.seen = count;
            let is_new = |(layout, created): &TopicLayout| {
                (layout.epoch, *created) != (self.found.0.epoch, self.found.1)
            };
            if let Some(found) = found.filter(is_new) {
                let is_recreated = self.found.1.is_some_and(|created| Some(created) != found.1);
                self.found = found;
                self.growth = None;
                return is_recreated;
            }
        }
    }
}
