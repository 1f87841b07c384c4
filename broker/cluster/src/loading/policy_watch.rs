//! Applies policy changes to the loaded topics, including changes made through other brokers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use magnetar_broker_metadata::namespace::{MARKS, PolicyChanges, TOPIC_POLICIES, TOPIC_RECORDS};
use magnetar_broker_topic::policies::{PolicyError, PolicySource};
use magnetar_broker_topic::{Handle, Validity};
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{SharedMetadata, Watch, WatchEvent};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use tokio::task::unconstrained;

use super::registry::TopicRegistry;
use super::slots::Slot;

/// Delay before a failed read of policies is retried. Topics keep their current policies in the meantime.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of changed tenants, of namespaces and of topics that are remembered by name. A further topic counts as a
/// change of its namespace, and a further tenant or namespace as a change of all.
const CHANGES_MAX: usize = 4096;

/// The prefixes of the keys from which topics get their policies. The last one only marks deletions.
pub const POLICY_PREFIXES: [&str; 6] = [
    layout::POLICIES,
    layout::LOCAL_POLICIES,
    TOPIC_POLICIES,
    layout::DYNAMIC_CONFIGURATION,
    layout::RESOURCE_GROUPS,
    MARKS,
];

/// A step in bringing the loaded topics up to date.
enum Step {
    Update(ChangedNamespaces),
    /// All earlier steps together make the topics' policies valid until this time.
    ValidUntil(Duration),
}

/// The namespaces in which policies have changed, either for all of their topics or for some.
#[derive(Debug, Default)]
pub struct ChangedNamespaces {
    /// Whether a change affected every namespace, or there were too many changes.
    is_all: bool,
    tenants: BTreeSet<String>,
    namespaces: BTreeSet<NamespaceName>,
    /// The topics whose own records have changed, by the name that their partitions or segments share.
    topics: BTreeMap<NamespaceName, BTreeSet<TopicName>>,
    topic_count: usize,
}

impl ChangedNamespaces {
    pub fn is_empty(&self) -> bool {
        !self.is_all && self.tenants.is_empty() && self.namespaces.is_empty() && self.topics.is_empty()
    }

    /// Returns whether a change affects all unloaded topics of the namespace. A tenant's pools do not matter to them.
    pub fn contains(&self, namespace: &NamespaceName) -> bool {
        self.is_all || self.namespaces.contains(namespace)
    }

    /// Removes and returns the namespace's topics whose own records have changed.
    pub fn take_topics(&mut self, namespace: &NamespaceName) -> BTreeSet<TopicName> {
        let topics = self.topics.remove(namespace).unwrap_or_default();
        self.topic_count -= topics.len();
        topics
    }

    /// Records a change of policies, or of the record of a topic's readers.
    pub fn add(&mut self, event: &WatchEvent) {
        let (WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key }) = event else {
            return self.add_all();
        };
        let below = |root: &str| key.strip_prefix(root).and_then(|path| path.strip_prefix('/'));
        if key == layout::DYNAMIC_CONFIGURATION || key.starts_with(layout::RESOURCE_GROUPS) {
            self.add_all();
        } else if let Some(path) = below(TOPIC_POLICIES).or_else(|| below(TOPIC_RECORDS)) {
            if let Some(topic) = topic_of(path) {
                self.add_topic(topic);
            }
        } else if let Some(path) = below(layout::POLICIES).or_else(|| below(layout::LOCAL_POLICIES)) {
            if let Ok(namespace) = path.parse::<NamespaceName>() {
                self.namespaces.insert(namespace);
            } else {
                self.tenants.insert(path.to_owned());
            }
        }
        if self.tenants.len().max(self.namespaces.len()) > CHANGES_MAX {
            self.add_all();
        }
    }

    fn add_topic(&mut self, topic: TopicName) {
        let namespace = topic.namespace().clone();
        if self.topic_count == CHANGES_MAX {
            self.namespaces.insert(namespace);
        } else if self.topics.entry(namespace).or_default().insert(topic) {
            self.topic_count += 1;
        }
    }

    fn add_all(&mut self) {
        *self = ChangedNamespaces { is_all: true, ..ChangedNamespaces::default() };
    }

    /// Returns whether a change may affect some loaded topic of the namespace.
    fn may_affect(&self, namespace: &NamespaceName) -> bool {
        self.contains(namespace)
            || self.tenants.contains(namespace.tenant())
            || self.topics.contains_key(namespace)
    }

    /// Returns whether a change affects a loaded topic.
    fn affects(&self, topic: &TopicName) -> bool {
        let namespace = topic.namespace();
        self.contains(namespace)
            || self.tenants.contains(namespace.tenant())
            || self.topics.get(namespace).is_some_and(|topics| topics.contains(&topic.whole()))
    }
}

/// Parses `tenant/namespace/domain/name`, or the same without a domain for a persistent topic. The name is encoded.
fn topic_of(path: &str) -> Option<TopicName> {
    let parts = Vec::from_iter(path.split('/'));
    let (tenant, namespace, domain, name) = match parts[..] {
        [tenant, namespace, name] => (tenant, namespace, Domain::Persistent, name),
        [tenant, namespace, domain, name] => (tenant, namespace, domain.parse::<Domain>().ok()?, name),
        _ => return None,
    };
    TopicName::new(domain, NamespaceName::new(tenant, namespace).ok()?, &decode(name)?).ok()
}

/// Watches policies and applies changes to the loaded topics, from this call until the metadata store shuts
/// down. A topic that is being loaded rereads its policies after it is added to `topics`, so it misses no
/// change.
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
pub fn follow_with(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    on_change: impl Fn() + Send,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    follow_view(metadata, topics, source, on_change, [Arc::default(), Arc::default()], clock)
}

/// `validities` are that of the watches, and that of the topics' policies, which follows it.
pub fn follow_view(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    on_change: impl Fn() + Send,
    validities: [Arc<Validity>; 2],
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    let watches = POLICY_PREFIXES.map(|prefix| metadata.watch(prefix));
    // Cached policies may have changed before the watches started.
    on_change();
    run(watches, topics, source, on_change, validities, clock)
}

async fn run(
    watches: [Watch; 6],
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    on_change: impl Fn(),
    [of_watches, of_policies]: [Arc<Validity>; 2],
    clock: SharedClock,
) {
    let [mut of_namespaces, mut of_bookies, mut of_topics, mut of_brokers, mut of_groups, mut of_deletions] =
        watches;
    let mut queued = VecDeque::new();
    // Topics are updated concurrently with the watches, because a change must clear the cache immediately,
    // however long earlier updates take.
    let mut updating = Fuse::terminated();
    let mut valid_until = Duration::ZERO;
    loop {
        while updating.is_terminated()
            && let Some(step) = queued.pop_front()
        {
            match step {
                Step::Update(changed) => {
                    updating = update_topics(changed, &topics, &*source, &clock).boxed().fuse()
                }
                Step::ValidUntil(until) => of_policies.extend(until),
            }
        }
        // The validity is read first and taken last, so every event that it covers is queued before it.
        let until = of_watches.until();
        let event = tokio::select! {
            biased;
            () = &mut updating => continue,
            event = unconstrained(of_namespaces.next()) => event,
            event = unconstrained(of_bookies.next()) => event,
            event = unconstrained(of_topics.next()) => event,
            event = unconstrained(of_brokers.next()) => event,
            event = unconstrained(of_groups.next()) => event,
            Some(_) = unconstrained(of_deletions.next()) => {
                // Caches must drop a deleted topic, because the next topic of that name has another id. No
                // policy has changed, so no topic is updated.
                on_change();
                continue;
            }
            _ = of_watches.beyond(valid_until) => {
                valid_until = until;
                queued.pop_back_if(|last| matches!(last, Step::ValidUntil(_)));
                queued.push_back(Step::ValidUntil(until));
                continue;
            }
        };
        let Some(event) = event else { return };
        // The cache is cleared before the loaded topics are listed, so a topic that is added later reads the
        // new policies.
        on_change();
        topics.changed_namespaces().add(&event);
        queue_update(&mut queued, &event);
        tokio::task::consume_budget().await;
    }
}

/// Adds a change to the update that has not begun yet, so that a burst of changes costs one pass over the loaded topics.
fn queue_update(queued: &mut VecDeque<Step>, event: &WatchEvent) {
    for step in queued.iter_mut() {
        if let Step::Update(changed) = step {
            return changed.add(event);
        }
    }
    let mut changed = ChangedNamespaces::default();
    changed.add(event);
    queued.push_back(Step::Update(changed));
}

/// Sends the current policies to each affected loaded topic, one at a time.
async fn update_topics(
    changed: ChangedNamespaces,
    topics: &TopicRegistry,
    source: &dyn PolicySource,
    clock: &SharedClock,
) {
    for (name, handle) in affected_topics(&changed, topics) {
        refresh_policies(&handle, &name, source, clock).await;
    }
}

fn affected_topics(changed: &ChangedNamespaces, registry: &TopicRegistry) -> Vec<(TopicName, Handle)> {
    let slots = registry.slots();
    let mut affected = Vec::new();
    for namespace in slots.topics.namespaces().filter(|namespace| changed.may_affect(namespace)) {
        for (name, slot) in slots.topics.of(namespace) {
            if let Slot::Loaded(handle) = slot
                && changed.affects(name)
            {
                affected.push((name.clone(), handle.clone()));
            }
        }
    }
    affected
}

/// Reads a topic's policies and sends them to the topic. Retries until it succeeds or the topic closes. If
/// the policies are invalid, the topic keeps its current ones until the next change.
pub async fn refresh_policies(
    handle: &Handle,
    name: &TopicName,
    source: &dyn PolicySource,
    clock: &SharedClock,
) {
    while !handle.is_closed() {
        match source.of(name).await {
            Ok(policies) => return handle.set_policies(policies),
            Err(error @ PolicyError::Unavailable(_)) => {
                tracing::warn!(topic = %name, %error, "could not read the topic's changed policies; retrying");
                clock.sleep(RETRY_DELAY).await;
            }
            Err(error) => {
                tracing::error!(topic = %name, %error, "the topic's changed policies are invalid; the topic keeps its current policies");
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
    use magnetar_broker_metadata::namespace::{NamespaceStore, topic_policies_key, topic_record_key};
    use magnetar_broker_topic::TopicError;
    use magnetar_broker_topic::policies::TopicPolicies;
    use magnetar_common::clock::ManualClock;
    use magnetar_common::metadata::{Expect, MemoryStore};

    use super::*;
    use crate::loading::{AutoCreate, LoadTopic, Purpose};
    use crate::lookup::{Owner, SingleBroker};

    /// A loader of topics that have no task. Dropping a stored mailbox closes its topic.
    #[derive(Default)]
    struct IdleLoader(Mutex<Vec<Box<dyn Any + Send>>>);

    impl LoadTopic for IdleLoader {
        fn load(&self, topic: TopicName, _: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
            let (handle, mailbox) = Handle::without_task(topic.as_str());
            self.0.lock().expect("no panic").push(Box::new(mailbox));
            ready(Ok(handle)).boxed()
        }
    }

    /// A policy source whose reads always fail.
    #[derive(Default)]
    struct UnavailableSource {
        reads: AtomicUsize,
    }

    impl PolicySource for UnavailableSource {
        fn of(&self, _: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            ready(Err(PolicyError::Unavailable("lost in this test".into()))).boxed()
        }
    }

    fn change_of(key: String) -> ChangedNamespaces {
        let mut changed = ChangedNamespaces::default();
        changed.add(&WatchEvent::Deleted { key });
        changed
    }

    #[test]
    fn a_change_is_noted_only_for_the_topics_that_it_affects() {
        let names = ["a/b/t/é-partition-1", "a/b/other", "a/c/t", "x/b/t"];
        let topics = names.map(|name| name.parse::<TopicName>().expect("a name"));
        let topic = &topics[0];
        let namespace = topic.namespace();
        for (key, affected, is_whole_namespace) in [
            (topic_policies_key(topic), [true, false, false, false], false),
            (topic_record_key(topic), [true, false, false, false], false),
            (layout::namespace(namespace), [true, true, false, false], true),
            (layout::local_policies(namespace), [true, true, false, false], true),
            (layout::tenant("a"), [true, true, true, false], false),
            (layout::DYNAMIC_CONFIGURATION.to_owned(), [true; 4], true),
        ] {
            let changed = change_of(key.clone());
            assert_eq!(topics.each_ref().map(|topic| changed.affects(topic)), affected, "{key}");
            assert_eq!(changed.contains(namespace), is_whole_namespace, "{key}");
        }
        let mut changed = change_of(topic_policies_key(topic));
        assert_eq!(Vec::from_iter(changed.take_topics(namespace)), [topic.whole()]);
        assert!(changed.is_empty());
    }

    #[test]
    fn a_burst_of_changes_becomes_one_update_that_spares_other_namespaces() {
        let topic = |name: String| name.parse::<TopicName>().expect("a name");
        let mut queued = VecDeque::new();
        for number in 0..=CHANGES_MAX {
            let key = topic_policies_key(&topic(format!("a/b/t{number}")));
            queue_update(&mut queued, &WatchEvent::Deleted { key });
        }
        let Some(Step::Update(changed)) = queued.pop_front() else { panic!("an update must be queued") };
        assert!(queued.is_empty());
        assert!(changed.affects(&topic(format!("a/b/t{CHANGES_MAX}"))));
        assert!(!changed.affects(&topic("a/c/t".to_owned())));
    }

    /// Regression test: the cache stayed stale for all namespaces while the update of one topic kept failing.
    #[tokio::test]
    async fn a_change_clears_the_cache_while_an_earlier_update_is_stuck() {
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
            Arc::new(IdleLoader::default()),
            auto_create,
            Arc::new(SingleBroker(nowhere)),
        );
        topics.get_or_load(&topic, true).await.expect("a topic");
        let lost = Arc::new(UnavailableSource::default());
        let source = Arc::clone(&lost) as Arc<dyn PolicySource>;
        let clock = ManualClock::new();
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
        assert_ne!(changes.count(), before, "the second change was not counted");
        following.abort();
    }
}
