//! Tells the topics in memory of changed policies, also of those that other brokers have changed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use magnetar_broker_topic::Handle;
use magnetar_broker_topic::policies::{PolicyError, PolicySource};
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{SharedMetadata, Watch, WatchEvent};
use magnetar_common::topic_name::TopicName;

use super::marks::MARKS;
use super::records::PolicyChanges;
use super::registry::TopicRegistry;
use super::topic_policies::{TOPIC_POLICIES, topic_policies_key};

/// After a failed read. Until then topics keep the policies that they have.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Changes that wait until their topics are told. Beyond this all topics are told once.
const UNTOLD_MAX: usize = 64;

/// Which topics are concerned.
enum Concerned {
    /// Those whose policies lie at this key or below: a namespace's, or one topic's.
    Key(String),
    All,
}

impl Concerned {
    fn includes(&self, topic: &TopicName) -> bool {
        match self {
            Concerned::All => true,
            Concerned::Key(key) => {
                *key == layout::namespace(topic.namespace())
                    || *key == layout::local_policies(topic.namespace())
                    || *key == topic_policies_key(topic)
            }
        }
    }
}

/// Settings of brokers and resource groups concern all topics.
fn concerned_by(key: String) -> Concerned {
    let is_of_all = key == layout::DYNAMIC_CONFIGURATION || key.starts_with(layout::RESOURCE_GROUPS);
    if is_of_all { Concerned::All } else { Concerned::Key(key) }
}

/// Runs until the store ends; follows from this call on. A topic that is opened meanwhile reads its policies after its
/// name is in `topics`, so it misses no change.
pub fn follow_policies(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    changes: PolicyChanges,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    follow_with(metadata, topics, source, move || changes.note(), clock)
}

/// Works like [`follow_policies`], and calls `on_change` whenever cached policies become outdated.
pub(super) fn follow_with(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    on_change: impl Fn() + Send,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    let of_namespaces = metadata.watch(layout::POLICIES);
    let of_bookies = metadata.watch(layout::LOCAL_POLICIES);
    let of_topics = metadata.watch(TOPIC_POLICIES);
    let of_brokers = metadata.watch(layout::DYNAMIC_CONFIGURATION);
    let of_groups = metadata.watch(layout::RESOURCE_GROUPS);
    let of_deletions = metadata.watch(MARKS);
    // What was read before may have changed before the watches began.
    on_change();
    run(
        [of_namespaces, of_bookies, of_topics, of_brokers, of_groups, of_deletions],
        topics,
        source,
        on_change,
        clock,
    )
}

async fn run(
    watches: [Watch; 6],
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    on_change: impl Fn(),
    clock: SharedClock,
) {
    let [mut of_namespaces, mut of_bookies, mut of_topics, mut of_brokers, mut of_groups, mut of_deletions] =
        watches;
    let mut untold = VecDeque::new();
    // Runs beside the watches: a change must clear the cache at once, however long it takes to tell the topics of earlier ones.
    let mut telling = Fuse::terminated();
    loop {
        let event = tokio::select! {
            event = of_namespaces.next() => event,
            event = of_bookies.next() => event,
            event = of_topics.next() => event,
            event = of_brokers.next() => event,
            event = of_groups.next() => event,
            Some(_) = of_deletions.next() => {
                // Caches must forget a deleted topic, because the next one of that name has another id. No policy has changed.
                on_change();
                continue;
            }
            () = &mut telling => {
                let next = untold.pop_front();
                telling = next.map_or_else(Fuse::terminated, |next| tell_all(next, &topics, &*source, &clock).boxed().fuse());
                continue;
            }
        };
        let concerned = match event {
            None => return,
            Some(WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key }) => concerned_by(key),
            Some(WatchEvent::Resync) => Concerned::All,
        };
        // Before the topics are looked for: one that is not there yet reads them anew once it is.
        on_change();
        if telling.is_terminated() {
            telling = tell_all(concerned, &topics, &*source, &clock).boxed().fuse();
        } else if untold.len() < UNTOLD_MAX {
            untold.push_back(concerned);
        } else {
            untold = VecDeque::from([Concerned::All]);
        }
    }
}

/// Tells the topics in memory that are concerned, one after the other.
async fn tell_all(
    concerned: Concerned,
    topics: &TopicRegistry,
    source: &dyn PolicySource,
    clock: &SharedClock,
) {
    for handle in topics.loaded() {
        let Ok(name) = handle.name().parse::<TopicName>() else { continue };
        if concerned.includes(&name) {
            tell_policies(&handle, &name, source, clock).await;
        }
    }
}

/// Tries until it succeeds or the topic is gone. Policies that cannot be used are left to the next change.
pub(crate) async fn tell_policies(
    handle: &Handle,
    name: &TopicName,
    source: &dyn PolicySource,
    clock: &SharedClock,
) {
    while !handle.is_closed() {
        match source.of(name).await {
            Ok(policies) => return handle.set_policies(policies),
            Err(error @ PolicyError::Unavailable(_)) => {
                tracing::warn!(topic = %name, %error, "read changed policies");
                clock.sleep(RETRY_AFTER).await;
            }
            Err(error) => {
                tracing::error!(topic = %name, %error, "read changed policies: the topic keeps those that it has");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::any::Any;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use futures::future::{BoxFuture, ready};
    use magnetar_broker_topic::TopicError;
    use magnetar_broker_topic::policies::TopicPolicies;
    use magnetar_common::clock::ManualClock;
    use magnetar_common::metadata::{Expect, MemoryStore};

    use super::*;
    use crate::namespace::{AutoCreate, LoadTopic, NamespaceStore, Owner, Purpose, SingleBroker};

    /// Topics without a task. What is dropped is a topic's end.
    #[derive(Default)]
    struct Idle(Mutex<Vec<Box<dyn Any + Send>>>);

    impl LoadTopic for Idle {
        fn load(&self, topic: TopicName, _: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
            let (handle, mailbox) = Handle::of_nobody(topic.as_str());
            self.0.lock().expect("no panic").push(Box::new(mailbox));
            ready(Ok(handle)).boxed()
        }
    }

    /// No policies can be read.
    #[derive(Default)]
    struct Lost {
        reads: AtomicUsize,
    }

    impl PolicySource for Lost {
        fn of(&self, _: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            ready(Err(PolicyError::Unavailable("lost in this test".into()))).boxed()
        }
    }

    /// What was remembered of all namespaces held for as long as one topic could not be told: seconds, or for ever.
    #[tokio::test]
    async fn a_change_counts_although_an_earlier_one_cannot_be_told() {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let topic: TopicName = "persistent://public/default/t".parse().expect("a name");
        let nowhere = Owner {
            broker_url: "pulsar://localhost:1".into(),
            http_url: "http://localhost:2".into(),
            ..Owner::default()
        };
        let auto_create = AutoCreate { topics: true, partitions_max: 1 };
        let put = async |key: String| {
            metadata.put(&key, Bytes::from_static(b"{}"), Expect::Any).await.expect("a put");
        };
        put(layout::namespace(topic.namespace())).await;
        let topics = TopicRegistry::new(
            NamespaceStore::new(Arc::clone(&metadata)),
            Arc::new(Idle::default()),
            auto_create,
            Arc::new(SingleBroker(nowhere)),
        );
        topics.get_or_load(&topic, true).await.expect("a topic");
        let lost = Arc::new(Lost::default());
        let (source, clock) = (Arc::clone(&lost) as Arc<dyn PolicySource>, ManualClock::new());
        let changes = PolicyChanges::default();
        let following =
            tokio::spawn(follow_policies(Arc::clone(&metadata), topics, source, changes.clone(), clock));
        put(layout::namespace(topic.namespace())).await;
        while lost.reads.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        let before = changes.count();
        put(layout::namespace(&"public/other".parse().expect("a name"))).await;
        for _ in 0..10_000 {
            tokio::task::yield_now().await;
        }
        assert_ne!(changes.count(), before, "the second change is not heard of");
        following.abort();
    }
}
