//! Runs the consumer groups of the scalable topics that this broker controls. Each group has a task for as
//! long as it has members.
//!
//! The task feeds a [`Group`] with membership changes, layouts and the segments that their owners report as
//! drained. None of this state is stored: the next controller rebuilds it from the members and the cursors.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_cluster::lookup::LookupOptions;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::scalable::{Assignment, Group, Progress, Reading};
use magnetar_common::topic_name::TopicName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};

use super::Scalable;
use super::feed::LayoutFeed;
use super::orders::{Order, order};

/// Interval at which a broker in a cluster checks whether it still controls the topic of a group.
const OWNERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before a segment's owner is asked again, after it failed to report whether the segment is drained.
const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Initial time without an acknowledgement after which a consumer counts as [`Progress::Silent`]. It doubles
/// each time, because the consumer may just be slow.
const SILENCE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const SILENCE_TIMEOUT_MAX: Duration = Duration::from_secs(10 * 60);

/// How long a segment is withheld from a silent consumer. The client must see the revocation before the next
/// assignment replaces it.
const WITHHOLD_DURATION: Duration = Duration::from_millis(200);

/// The groups by topic, and then by subscription and consumer kind. Stream and checkpoint consumers form
/// separate groups.
type Table = HashMap<TopicName, HashMap<(String, Reading), Entry>>;

#[derive(Default)]
pub struct Groups(Mutex<Table>);

struct Entry {
    /// The channel to the group's task. The task ends when this sender is dropped.
    events: mpsc::UnboundedSender<Event>,
    members: usize,
}

/// The latest notification from a consumer group to one of its members.
#[derive(Clone, Debug)]
pub enum MemberUpdate {
    Nothing,
    Segments(Assignment),
    /// Another broker controls the topic, so the member must register with that broker.
    Moved,
}

#[derive(Clone)]
struct Address(watch::Sender<MemberUpdate>);

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.0.same_channel(&other.0)
    }
}

enum Event {
    Join(String, Address),
    Leave(String, Address),
    ForgetProgress,
}

/// A consumer's membership in a group. Dropping it leaves the group.
pub struct Membership {
    service: Arc<BrokerService>,
    topic: TopicName,
    key: (String, Reading),
    name: String,
    address: Address,
    updates: watch::Receiver<MemberUpdate>,
}

impl Groups {
    /// Returns whether any stream consumer is connected to the subscription.
    pub(super) fn streams(&self, topic: &TopicName, subscription: &str) -> bool {
        let key = (subscription.to_owned(), Reading::Stream);
        self.table().get(topic).is_some_and(|groups| groups.contains_key(&key))
    }

    /// Returns the number of members in the topic's largest group.
    pub(super) fn largest(&self, topic: &TopicName) -> usize {
        let table = self.table();
        table.get(topic).into_iter().flatten().map(|(_, entry)| entry.members).max().unwrap_or(0)
    }

    /// Resets the group's record of drained segments, after the subscription's cursors were moved or deleted.
    pub(super) fn forget_progress(&self, topic: &TopicName, subscription: &str) {
        let key = (subscription.to_owned(), Reading::Stream);
        if let Some(entry) = self.table().get(topic).and_then(|groups| groups.get(&key)) {
            let _ = entry.events.send(Event::ForgetProgress);
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_empty(&self) -> bool {
        self.table().is_empty()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Membership {
    /// Joins a consumer group, and starts the group's task if this is its first member. The task uses that
    /// member's `feed`.
    pub fn new(
        service: &Arc<BrokerService>,
        feed: LayoutFeed,
        subscription: &str,
        reading: Reading,
        name: &str,
    ) -> Self {
        let topic = feed.topic().clone();
        let key = (subscription.to_owned(), reading);
        let is_scalable = feed.is_scalable();
        let (sender, updates) = watch::channel(MemberUpdate::Nothing);
        let address = Address(sender);
        let mut table = Scalable::of(service).groups.table();
        let entry = table.entry(topic.clone()).or_default().entry(key.clone()).or_insert_with(|| {
            let (events, received) = mpsc::unbounded_channel();
            tokio::spawn(run(Arc::clone(service), feed, key.clone(), received));
            Entry { events, members: 0 }
        });
        entry.members += 1;
        if entry.events.send(Event::Join(name.to_owned(), address.clone())).is_err() {
            address.0.send_replace(MemberUpdate::Moved);
        }
        if is_scalable && entry.members > 1 {
            Scalable::of(service).review_requests.add(&topic);
        }
        Membership { service: Arc::clone(service), topic, key, name: name.to_owned(), address, updates }
    }

    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    /// Waits for the next notification and returns the latest one. Intermediate notifications are skipped.
    /// Cancel-safe.
    pub async fn next(&mut self) -> MemberUpdate {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.updates.changed().await;
        self.updates.borrow_and_update().clone()
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut table = Scalable::of(&self.service).groups.table();
        let Some(groups) = table.get_mut(&self.topic) else { return };
        let Some(entry) = groups.get_mut(&self.key) else { return };
        // The task may have ended because the topic moved to another broker.
        let _ = entry.events.send(Event::Leave(std::mem::take(&mut self.name), self.address.clone()));
        entry.members -= 1;
        groups.retain(|_, entry| entry.members > 0);
        if groups.is_empty() {
            table.remove(&self.topic);
        }
    }
}

/// Doubles the time for which a segment may stay silent, or forgets it once the segment is drained.
fn adjust_silence(silences: &mut HashMap<u64, Duration>, id: u64, progress: &Progress) {
    match progress {
        Progress::Unread => {}
        Progress::Silent => {
            let timeout = silences.entry(id).or_insert(SILENCE_TIMEOUT_MIN);
            *timeout = SILENCE_TIMEOUT_MAX.min(*timeout * 2);
        }
        Progress::Drained => {
            silences.remove(&id);
        }
    }
}

async fn run(
    service: Arc<BrokerService>,
    mut feed: LayoutFeed,
    (subscription, reading): (String, Reading),
    mut events: mpsc::UnboundedReceiver<Event>,
) {
    let topic = feed.topic().clone();
    let mut group = Group::new(Arc::clone(feed.layout()), reading);
    let mut checks = FuturesUnordered::new();
    let mut being_checked = HashSet::new();
    let mut silences: HashMap<u64, Duration> = HashMap::new();
    let mut moved = std::pin::pin!(moved_away(&service, &topic));
    loop {
        let is_progress_stale = tokio::select! {
            event = events.recv() => match event {
                None => return,
                Some(event) => on_event(&mut group, event),
            },
            is_recreated = feed.changed() => {
                group.on_layout(Arc::clone(feed.layout()));
                is_recreated
            }
            Some((id, progress)) = checks.next() => {
                being_checked.remove(&id);
                adjust_silence(&mut silences, id, &progress);
                group.on_progress(id, progress);
                false
            }
            () = &mut moved => break,
        };
        if is_progress_stale {
            group.forget_progress();
            checks.clear();
            being_checked.clear();
        }
        for (id, known) in group.awaited().filter(|(id, _)| being_checked.insert(*id)) {
            let name = group.layout().get(id).map(|segment| group.layout().name_of(&topic, segment));
            let silence = *silences.get(&id).unwrap_or(&SILENCE_TIMEOUT_MIN);
            let check_progress = |name| {
                check_progress(&service, name, &subscription, known, silence)
                    .map(move |progress| (id, progress))
            };
            checks.extend(name.map(check_progress));
        }
        for (address, assignment) in group.take_assignments() {
            address.0.send_replace(MemberUpdate::Segments(assignment));
        }
    }
    events.close();
    while let Ok(event) = events.try_recv() {
        on_event(&mut group, event);
    }
    for address in group.addresses() {
        let _ = address.0.send_replace(MemberUpdate::Moved);
    }
}

/// Applies an event to the group. Returns true if the subscription's known progress must be discarded.
fn on_event(group: &mut Group<Address>, event: Event) -> bool {
    match &event {
        Event::Join(name, address) => group.join(name, address.clone()),
        Event::Leave(name, address) => group.leave(name, address),
        Event::ForgetProgress => {}
    }
    matches!(event, Event::ForgetProgress)
}

/// Returns the subscription's next progress state on a sealed segment, given the `known` state. The first
/// check of a segment returns without waiting. If the owner does not respond, the segment counts as unread.
async fn check_progress(
    node: &Node,
    segment: TopicName,
    subscription: &str,
    known: Option<Progress>,
    silence: Duration,
) -> Progress {
    if known == Some(Progress::Silent) {
        node.clock.sleep(WITHHOLD_DURATION).await;
        return Progress::Unread;
    }
    let ask = Order::Progress { subscription: subscription.to_owned(), silence: known.map(|_| silence) };
    match order(node, &segment, &ask).await {
        Ok(progress) => progress,
        Err(error) => {
            tracing::debug!(%segment, subscription, %error, "could not check whether the segment is drained; retrying");
            node.clock.sleep(PROGRESS_RETRY_DELAY).await;
            Progress::Unread
        }
    }
}

/// Resolves when another broker controls the topic. A broker that cannot reach the metadata store keeps
/// acting as the controller.
async fn moved_away(node: &Node, topic: &TopicName) {
    let ownership = &node.ownership;
    if !ownership.is_shared() {
        std::future::pending::<()>().await;
    }
    loop {
        node.clock.sleep(OWNERSHIP_CHECK_INTERVAL).await;
        let moved = !ownership.is_owned(topic)
            && ownership.locate(topic, LookupOptions::default()).await.is_ok()
            && !ownership.is_owned(topic);
        if moved {
            return;
        }
    }
}
