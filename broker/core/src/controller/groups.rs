//! The groups of consumers whose topics this broker controls: a task for each, as long as it has members.
//!
//! The task feeds a [`Group`] with members, layouts and the segments that their brokers report as drained. Nothing of it is stored:
//! the next controller learns it again from the members and the cursors.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::topic_name::TopicName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};

use super::feed::LayoutFeed;
use super::orders::{Order, order};
use crate::namespace::Asked;
use crate::scalable::{Assignment, Group, Progress, Reading};
use crate::service::BrokerService;

/// How often a cluster's broker looks whether it still controls the topics of its groups.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// After a segment's broker has not said whether it is drained.
const ASK_AFTER: Duration = Duration::from_millis(200);

/// For how long a consumer may be [`Progress::Silent`]: twice as long each time, as it may only be slow.
const SILENCE: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(10 * 60);

/// For how long its segment is taken from it then: the client must not pass over that news for the next.
const WITHHELD: Duration = Duration::from_millis(200);

/// By topic, and by subscription and kind: consumers of the two kinds do not share segments.
type Table = HashMap<TopicName, HashMap<(String, Reading), Entry>>;

#[derive(Default)]
pub struct Groups(Mutex<Table>);

struct Entry {
    /// The task ends when this is dropped.
    events: mpsc::UnboundedSender<Event>,
    members: usize,
}

/// What a member is told last.
#[derive(Clone, Debug)]
pub enum Told {
    Nothing,
    Segments(Assignment),
    /// Another broker controls the topic: it must ask that one.
    Moved,
}

#[derive(Clone)]
struct Address(watch::Sender<Told>);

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

/// Ends when dropped.
pub struct Membership {
    service: Arc<BrokerService>,
    topic: TopicName,
    key: (String, Reading),
    name: String,
    address: Address,
    told: watch::Receiver<Told>,
}

impl Groups {
    /// Of those that stream with a subscription, whether there are any.
    pub(super) fn streams(&self, topic: &TopicName, subscription: &str) -> bool {
        let key = (subscription.to_owned(), Reading::Stream);
        self.table().get(topic).is_some_and(|groups| groups.contains_key(&key))
    }

    /// The members of a topic's largest group.
    pub(super) fn largest(&self, topic: &TopicName) -> usize {
        let table = self.table();
        table.get(topic).into_iter().flatten().map(|(_, entry)| entry.members).max().unwrap_or(0)
    }

    /// The subscription's cursors have been moved or deleted.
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
    /// The first member's feed becomes the group's.
    pub fn new(
        service: &Arc<BrokerService>,
        feed: LayoutFeed,
        subscription: &str,
        reading: Reading,
        name: &str,
    ) -> Self {
        let (topic, key, is_scalable) =
            (feed.topic().clone(), (subscription.to_owned(), reading), feed.is_scalable());
        let (sender, told) = watch::channel(Told::Nothing);
        let address = Address(sender);
        let mut table = service.scalable.groups.table();
        let entry = table.entry(topic.clone()).or_default().entry(key.clone()).or_insert_with(|| {
            let (events, received) = mpsc::unbounded_channel();
            tokio::spawn(run(Arc::clone(service), feed, key.clone(), received));
            Entry { events, members: 0 }
        });
        entry.members += 1;
        if entry.events.send(Event::Join(name.to_owned(), address.clone())).is_err() {
            address.0.send_replace(Told::Moved);
        }
        if is_scalable && entry.members > 1 {
            service.scalable.wanted.add(&topic);
        }
        Membership { service: Arc::clone(service), topic, key, name: name.to_owned(), address, told }
    }

    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    /// What it has not heard yet; what was told in between is passed over. Cancel-safe.
    pub async fn next(&mut self) -> Told {
        // Fails only when the sender is gone, which `self` keeps.
        let _ = self.told.changed().await;
        self.told.borrow_and_update().clone()
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut table = self.service.scalable.groups.table();
        let Some(groups) = table.get_mut(&self.topic) else { return };
        let Some(entry) = groups.get_mut(&self.key) else { return };
        // The group may have moved.
        let _ = entry.events.send(Event::Leave(std::mem::take(&mut self.name), self.address.clone()));
        entry.members -= 1;
        groups.retain(|_, entry| entry.members > 0);
        if groups.is_empty() {
            table.remove(&self.topic);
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
    let (mut looks, mut looked_at) = (FuturesUnordered::new(), HashSet::new());
    let mut silences: HashMap<u64, Duration> = HashMap::new();
    let mut moved = std::pin::pin!(moved_away(&service, &topic));
    loop {
        let is_void = tokio::select! {
            event = events.recv() => match event {
                None => return,
                Some(event) => on_event(&mut group, event),
            },
            is_another = feed.changed() => {
                group.on_layout(Arc::clone(feed.layout()));
                is_another
            }
            Some((id, progress)) = looks.next() => {
                looked_at.remove(&id);
                match progress {
                    Progress::Unread => {}
                    Progress::Silent => _ = silences.insert(id, SILENCE_MAX.min(*silences.get(&id).unwrap_or(&SILENCE) * 2)),
                    Progress::Drained => _ = silences.remove(&id),
                }
                group.on_looked(id, progress);
                false
            }
            () = &mut moved => break,
        };
        if is_void {
            group.forget_progress();
            looks.clear();
            looked_at.clear();
        }
        for (id, known) in group.awaited().filter(|(id, _)| looked_at.insert(*id)) {
            let name = group.layout().get(id).map(|segment| group.layout().name_of(&topic, segment));
            let silence = *silences.get(&id).unwrap_or(&SILENCE);
            let look = |name| {
                look(&service, name, &subscription, known, silence).map(move |progress| (id, progress))
            };
            looks.extend(name.map(look));
        }
        for (address, assignment) in group.take_news() {
            address.0.send_replace(Told::Segments(assignment));
        }
    }
    events.close();
    while let Ok(event) = events.try_recv() {
        on_event(&mut group, event);
    }
    group.addresses().for_each(|address| drop(address.0.send_replace(Told::Moved)));
}

/// True: what is known of the subscription's progress is void.
fn on_event(group: &mut Group<Address>, event: Event) -> bool {
    match &event {
        Event::Join(name, address) => group.join(name, address.clone()),
        Event::Leave(name, address) => group.leave(name, address),
        Event::ForgetProgress => {}
    }
    matches!(event, Event::ForgetProgress)
}

/// What follows on what is known of a segment. The first look waits for nothing. Without an answer it is unread.
async fn look(
    service: &BrokerService,
    segment: TopicName,
    subscription: &str,
    known: Option<Progress>,
    silence: Duration,
) -> Progress {
    if known == Some(Progress::Silent) {
        service.clock.sleep(WITHHELD).await;
        return Progress::Unread;
    }
    let ask = Order::Progress { subscription: subscription.to_owned(), silence: known.map(|_| silence) };
    match order(service, &segment, &ask).await {
        Ok(progress) => progress,
        Err(error) => {
            tracing::debug!(%segment, subscription, %error, "ask whether a segment is drained");
            service.clock.sleep(ASK_AFTER).await;
            Progress::Unread
        }
    }
}

/// Resolves when another broker controls the topic. One that has lost touch with the others goes on.
async fn moved_away(service: &BrokerService, topic: &TopicName) {
    let ownership = &service.ownership;
    if !ownership.is_shared() {
        std::future::pending::<()>().await;
    }
    loop {
        service.clock.sleep(LOOK_EVERY).await;
        let moved = !ownership.is_owned(topic)
            && ownership.locate(topic, Asked::default()).await.is_ok()
            && !ownership.is_owned(topic);
        if moved {
            return;
        }
    }
}
