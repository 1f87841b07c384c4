//! A topic's layout for those who follow it, on any broker: that of its record, or else that of the regular topic of its name.
//!
//! One watch of the store serves all topics, and all followers of one topic share each reading of its record.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use magnetar_common::layout;
use magnetar_common::metadata::WatchEvent;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::growth::Growth;
use crate::namespace::{LoadError, StoreError, scalable_topic_of};
use crate::scalable::{Layout, Properties};
use crate::service::BrokerService;

/// After a failed read. Until then followers keep the layout that they have.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A layout, and which topic of its name it is of: when that was created, or `None` for a regular one.
type Found = (Arc<Layout>, Option<u64>);

/// What is followed on this broker.
#[derive(Default)]
pub struct Feeds {
    topics: Shared<TopicName, Followed>,
    /// For the lists of their topics.
    namespaces: Shared<NamespaceName, Changes>,
}

/// Values that live as long as somebody holds them.
struct Shared<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for Shared<K, V> {
    fn default() -> Self {
        Shared(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash, V: Default> Shared<K, V> {
    fn all(&self) -> MutexGuard<'_, HashMap<K, Weak<V>>> {
        self.0.lock()
    }

    fn get(&self, key: &K) -> Option<Arc<V>> {
        self.all().get(key)?.upgrade()
    }

    fn hold(&self, key: &K) -> Arc<V> {
        let mut all = self.all();
        // Before the map would grow.
        if all.len() == all.capacity() {
            all.retain(|_, value| value.strong_count() > 0);
        }
        let value = all.get(key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key.clone(), Arc::downgrade(&value));
        value
    }
}

/// How often something may have changed.
#[derive(Default)]
pub struct Changes(watch::Sender<u64>);

impl Changes {
    pub fn count(&self) -> u64 {
        *self.0.borrow()
    }

    fn note(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    /// Resolves when the count is another one. Cancel-safe.
    pub async fn since(&self, count: u64) {
        // Fails only when the sender is gone, which `self` keeps.
        let _ = self.0.subscribe().wait_for(|now| *now != count).await;
    }
}

#[derive(Default)]
struct Followed {
    changes: Changes,
    /// What was read last, and after how many changes. Locked for a reading, so that none overtakes another.
    last: tokio::sync::Mutex<Option<(u64, Option<Found>)>>,
}

impl Followed {
    /// The layout in the topic's record. `fresh`: the watch may not have told of the last change yet.
    async fn read(
        &self,
        service: &BrokerService,
        topic: &TopicName,
        fresh: bool,
    ) -> Result<Option<Found>, StoreError> {
        let mut last = self.last.lock().await;
        let count = self.changes.count();
        if let Some((_, found)) = last.as_ref().filter(|(read_after, _)| *read_after == count && !fresh) {
            return Ok(found.clone());
        }
        let record = service.store.scalable_in_use(topic).await?;
        if record.as_ref().is_some_and(|record| fresh && record.pending.is_some()) {
            // Its controller may have died in the middle, and this broker be the next one.
            service.scalable.wanted.add(topic);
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

    /// Counts the scalable topics that are created and deleted in a namespace, while it is held.
    pub fn of_namespace(&self, namespace: &NamespaceName) -> Arc<Changes> {
        self.namespaces.hold(namespace)
    }

    fn note_all(&self) {
        self.topics.all().values().filter_map(Weak::upgrade).for_each(|followed| followed.changes.note());
        self.namespaces.all().values().filter_map(Weak::upgrade).for_each(|changes| changes.note());
    }
}

/// Tells followers and the keeper of what any broker writes, from this call on and until `stop` is given.
pub fn follow_records(service: Arc<BrokerService>, stop: Signal) -> impl Future<Output = ()> + Send {
    let mut watch = service.metadata.watch(layout::SCALABLE_TOPICS);
    async move {
        let (feeds, wanted) = (&service.scalable.feeds, &service.scalable.wanted);
        loop {
            let event = tokio::select! {
                () = stop.given() => return,
                event = watch.next() => event,
            };
            let (key, is_listed_anew) = match event {
                None => return,
                Some(WatchEvent::Changed { key, created, .. }) => (key, created),
                Some(WatchEvent::Deleted { key }) => (key, true),
                Some(WatchEvent::Resync) => {
                    feeds.note_all();
                    wanted.add_all();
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
            wanted.add(&topic);
        }
    }
}

/// One follower's view of a topic.
pub struct LayoutFeed {
    service: Arc<BrokerService>,
    topic: TopicName,
    found: Found,
    followed: Arc<Followed>,
    /// The changes that `found` takes account of.
    seen: u64,
    /// While it is a partitioned topic.
    growth: Option<Growth>,
}

impl LayoutFeed {
    /// `name` is `topic://…` or `persistent://…`, and finds a topic of either kind. With `create`, a missing one may come to be, of
    /// the kind that is named.
    #[magnetar_common::boxed]
    pub async fn open(
        service: &Arc<BrokerService>,
        name: &TopicName,
        create: bool,
    ) -> Result<Self, LoadError> {
        let topic = name.scalable();
        let followed = service.scalable.feeds.topics.hold(&topic);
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
        let (regular, is_scalable) = (name.whole(), name.form() == Form::Scalable);
        match service.topics.partitions_for_use(&regular, create && !is_scalable).await {
            Ok(partitions) => {
                let growth =
                    OptionFuture::from((partitions > 0).then(|| Growth::of(service, regular, partitions)));
                let layout = Layout::of_regular(partitions, service.clock.unix_ms());
                Ok(feed((Arc::new(layout), None), growth.await.transpose()?))
            }
            Err(LoadError::NotFound(_)) => {
                if create && service.topics.first_use(&regular).await?.is_some() {
                    match super::create(service, &topic, 1, Properties::new()).await {
                        // Another client was faster.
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

    /// As `topic://…`, whatever its kind.
    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    pub fn layout(&self) -> &Arc<Layout> {
        &self.found.0
    }

    pub(super) fn is_scalable(&self) -> bool {
        self.found.1.is_some()
    }

    /// Resolves when there is another layout. True: it is of another topic, as the one before was deleted. Cancel-safe.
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
                self.service.clock.sleep(RETRY_AFTER).await;
                continue;
            };
            self.seen = count;
            let is_new =
                |(layout, created): &Found| (layout.epoch, *created) != (self.found.0.epoch, self.found.1);
            if let Some(found) = found.filter(is_new) {
                let is_another = self.found.1.is_some_and(|created| Some(created) != found.1);
                (self.found, self.growth) = (found, None);
                return is_another;
            }
        }
    }
}
