//! Maintains the topic lists of namespaces that clients watch. Each namespace has one shared list, which is
//! reread when its records change.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Watch, WatchEvent};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::error::StoreError;
use super::store::NamespaceStore;

/// Delay before a failed listing is retried. Watchers keep their current list in the meantime, so that a read
/// failure does not look like deleted topics.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The topic lists of all watched namespaces. Each namespace has a task and two metadata watches while it has
/// watchers.
pub struct TopicFeeds {
    store: NamespaceStore,
    clock: SharedClock,
    feeds: Mutex<HashMap<NamespaceName, watch::Sender<ListState>>>,
}

#[derive(Clone)]
enum ListState {
    Pending,
    /// The first listing failed. This state never replaces a successful listing.
    Failed(StoreError),
    Topics(Arc<Vec<TopicName>>),
}

/// One watcher's subscription to a namespace's topic list. It stays up to date until it is dropped.
pub struct TopicFeed {
    listed: watch::Receiver<ListState>,
}

impl TopicFeed {
    /// Returns the latest sorted list of persistent topics, and marks it as seen for [`TopicFeed::changed`].
    pub fn topics(&mut self) -> Arc<Vec<TopicName>> {
        match &*self.listed.borrow_and_update() {
            ListState::Topics(topics) => Arc::clone(topics),
            ListState::Pending | ListState::Failed(_) => Arc::default(),
        }
    }

    /// Waits for a newer list, skipping intermediate ones. Returns false if the metadata store has shut down.
    /// Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        self.listed.changed().await.is_ok()
    }
}

impl TopicFeeds {
    pub fn new(store: NamespaceStore, clock: SharedClock) -> Arc<Self> {
        Arc::new(TopicFeeds { store, clock, feeds: Mutex::default() })
    }

    /// Starts watching a namespace's topics. The list is empty while the namespace does not exist.
    /// Cancel-safe.
    pub async fn follow(self: &Arc<Self>, namespace: &NamespaceName) -> Result<TopicFeed, StoreError> {
        let mut listed = self.subscribe(namespace);
        let known = listed.wait_for(|listed| !matches!(listed, ListState::Pending)).await;
        if let ListState::Failed(error) =
            &*known.map_err(|_| StoreError::Metadata("the store was closed".into()))?
        {
            return Err(error.clone());
        }
        Ok(TopicFeed { listed })
    }

    fn subscribe(self: &Arc<Self>, namespace: &NamespaceName) -> watch::Receiver<ListState> {
        let mut feeds = self.feeds();
        if let Some(feed) = feeds.get(namespace) {
            return feed.subscribe();
        }
        let (feed, listed) = watch::channel(ListState::Pending);
        feeds.insert(namespace.clone(), feed.clone());
        let task = Task {
            // The watches start before the first listing, so that no change is missed.
            stored: ChildWatch::of(&self.store, layout::managed_ledgers(namespace)),
            partitioned: ChildWatch::of(&self.store, layout::partitioned_topics(namespace, "persistent")),
            feeds: Arc::clone(self),
            namespace: namespace.clone(),
            feed,
        };
        tokio::spawn(task.run());
        listed
    }

    /// Returns the number of watched namespaces.
    #[cfg(any(test, feature = "testing"))]
    pub fn count(&self) -> usize {
        self.feeds().len()
    }

    /// Removes a namespace's feed if it has no watchers. Returns false if a new watcher has subscribed.
    fn remove_if_unwatched(&self, namespace: &NamespaceName) -> bool {
        let mut feeds = self.feeds();
        let is_unwatched = feeds.get(namespace).is_none_or(|feed| feed.receiver_count() == 0);
        if is_unwatched {
            feeds.remove(namespace);
        }
        is_unwatched
    }

    fn feeds(&self) -> MutexGuard<'_, HashMap<NamespaceName, watch::Sender<ListState>>> {
        self.feeds.lock()
    }
}

/// A watch on the records directly below a metadata key.
struct ChildWatch {
    prefix: String,
    watch: Watch,
}

impl ChildWatch {
    fn of(store: &NamespaceStore, key: String) -> Self {
        let prefix = format!("{key}/");
        let watch = store.records.metadata.watch(&prefix);
        ChildWatch { prefix, watch }
    }

    /// Waits for the next event that may have changed the topic list. Returns `None` when the metadata store
    /// has shut down. Cursor records, which are nested deeper, are ignored. Updates of existing records count
    /// only if `written` is true.
    async fn next(&mut self, written: bool) -> Option<()> {
        loop {
            let (key, changes) = match self.watch.next().await? {
                WatchEvent::Resync => return Some(()),
                WatchEvent::Deleted { key } => (key, true),
                WatchEvent::Changed { key, created, .. } => (key, created || written),
            };
            let direct = key.strip_prefix(&self.prefix).is_some_and(|name| !name.contains('/'));
            if direct && changes {
                return Some(());
            }
        }
    }
}

struct Task {
    feeds: Arc<TopicFeeds>,
    namespace: NamespaceName,
    stored: ChildWatch,
    partitioned: ChildWatch,
    feed: watch::Sender<ListState>,
}

impl Task {
    async fn run(mut self) {
        loop {
            let clock = &self.feeds.clock;
            let began = clock.now();
            let listed = self.feeds.store.topics(&self.namespace).await;
            // The task pauses for as long as the listing took, so that a burst of new topics keeps it busy at
            // most half of the time.
            let pause = if listed.is_ok() { clock.now().saturating_sub(began) } else { RETRY_DELAY };
            let again = listed.is_err();
            self.publish(listed);
            if !pause.is_zero() && !self.pause(pause).await {
                return;
            }
            if !again && !self.next_change().await {
                return;
            }
        }
    }

    fn publish(&self, listed: Result<Vec<TopicName>, StoreError>) {
        self.feed.send_if_modified(|known| match (listed, &known) {
            (Ok(topics), ListState::Topics(before)) if **before == topics => false,
            (Ok(topics), _) => {
                *known = ListState::Topics(Arc::new(topics));
                true
            }
            (Err(error), ListState::Topics(_)) => {
                tracing::warn!(namespace = %self.namespace, %error, "could not list the namespace's topics for its watchers; retrying");
                false
            }
            (Err(error), _) => {
                *known = ListState::Failed(error);
                true
            }
        });
    }

    /// Sleeps for `time`. Returns false early if the last watcher leaves.
    async fn pause(&self, time: Duration) -> bool {
        loop {
            tokio::select! {
                () = self.feeds.clock.sleep(time) => return true,
                () = self.feed.closed() => if self.feeds.remove_if_unwatched(&self.namespace) { return false },
            }
        }
    }

    /// Waits for a change of the namespace's topics. Returns false if the last watcher has left or the
    /// metadata store has shut down.
    async fn next_change(&mut self) -> bool {
        loop {
            let change = tokio::select! {
                change = self.stored.next(false) => change,
                change = self.partitioned.next(true) => change,
                () = self.feed.closed() => {
                    if self.feeds.remove_if_unwatched(&self.namespace) {
                        return false;
                    }
                    continue;
                }
            };
            if change.is_none() {
                self.feeds.feeds().remove(&self.namespace);
            }
            return change.is_some();
        }
    }
}
