//! Has each scalable topic reviewed by its controller when there is reason to: its record has changed, its bundle has come here,
//! a consumer has joined, or the owner of one of its segments has found it hot. A settled topic is not even remembered.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_log::trouble::Trouble;
use magnetar_broker_topic::Handle;
use magnetar_common::bundles::BundleRange;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::requests::{Request, request};
use super::review::{Notes, review};
use crate::namespace::StoreError;
use crate::scalable::Record;
use crate::service::BrokerService;
use crate::service::partitions::TOPICS_AT_A_TIME;

/// Between two looks for hot segments, and for bundles that have come here.
const ROUND: Duration = Duration::from_secs(2);

/// Between two reviews of a topic, however often it is wanted.
const REST: Duration = Duration::from_secs(2);

/// After a review that failed: twice as long each time, within these.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// For so long a topic that another broker controls is remembered: its bundle may be on its way here.
const ELSEWHERE_MAX: Duration = Duration::from_secs(60);

/// All records are read again this often, for what was missed.
const ANYWAY_EVERY: Duration = Duration::from_secs(60 * 60);

static UNREVIEWED: Trouble = Trouble::new("look after scalable topics");

/// Topics that are to be reviewed soon.
#[derive(Default)]
pub(super) struct Wanted {
    topics: Mutex<HashSet<TopicName>>,
    added: Notify,
    /// Some may be missing: all records must be read.
    is_incomplete: AtomicBool,
}

impl Wanted {
    pub(super) fn add(&self, topic: &TopicName) {
        self.topics.lock().insert(topic.clone());
        self.added.notify_one();
    }

    pub(super) fn add_all(&self) {
        self.is_incomplete.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> HashSet<TopicName> {
        std::mem::take(&mut self.topics.lock())
    }
}

/// One topic in the keeper's care.
#[derive(Default)]
struct Care {
    notes: Notes,
    /// Its place in the queue; `None` while it is being reviewed.
    queued_at: Option<Duration>,
    /// Since when a review is due that has not begun.
    due: Option<Duration>,
    not_before: Duration,
    retry_after: Duration,
}

type Reviewed = (TopicName, Notes, Result<Option<Duration>, ()>);

struct Keeper {
    service: Arc<BrokerService>,
    topics: HashMap<TopicName, Care>,
    queue: BTreeSet<(Duration, TopicName)>,
    reviews: JoinSet<Reviewed>,
}

/// Runs until `stop` is given.
pub async fn look_after(service: Arc<BrokerService>, stop: Signal) {
    let keeper = Keeper {
        service: Arc::clone(&service),
        topics: HashMap::new(),
        queue: BTreeSet::new(),
        reviews: JoinSet::new(),
    };
    tokio::select! {
        () = stop.given() => {}
        () = keeper.run() => {}
        () = find_topics(&service) => {}
    }
}

impl Keeper {
    async fn run(mut self) {
        let service = Arc::clone(&self.service);
        loop {
            let now = service.clock.now();
            service.scalable.wanted.take().into_iter().for_each(|topic| self.on_wanted(topic, now));
            while self.next_at().is_some_and(|at| at <= now)
                && let Some((_, topic)) = self.queue.pop_first()
            {
                self.on_due(topic, now);
            }
            let next = self.next_at();
            tokio::select! {
                () = service.scalable.wanted.added.notified() => {}
                () = service.clock.sleep(next.unwrap_or(now).saturating_sub(now)), if next.is_some() => {}
                Some(Ok(reviewed)) = self.reviews.join_next() => self.on_reviewed(reviewed),
            }
        }
    }

    /// When the next review can begin.
    fn next_at(&self) -> Option<Duration> {
        self.queue.first().map(|(at, _)| *at).filter(|_| self.reviews.len() < TOPICS_AT_A_TIME)
    }

    fn enqueue(&mut self, topic: TopicName, at: Duration) {
        let care = self.topics.entry(topic.clone()).or_default();
        let at = at.max(care.not_before);
        if let Some(before) = care.queued_at.replace(at) {
            self.queue.remove(&(before, topic.clone()));
        }
        self.queue.insert((at, topic));
    }

    fn on_wanted(&mut self, topic: TopicName, now: Duration) {
        let is_being_reviewed = self.topics.get(&topic).is_some_and(|care| care.queued_at.is_none());
        self.topics.entry(topic.clone()).or_default().due = Some(now);
        if !is_being_reviewed {
            self.enqueue(topic, now);
        }
    }

    fn on_due(&mut self, topic: TopicName, now: Duration) {
        let Some(care) = self.topics.get_mut(&topic) else { return };
        match care.due {
            Some(_) if self.service.ownership.is_owned(&topic) => {
                (care.queued_at, care.due) = (None, None);
                self.reviews.spawn(run(Arc::clone(&self.service), topic, std::mem::take(&mut care.notes)));
            }
            Some(due) if now < due + ELSEWHERE_MAX => self.enqueue(topic, now + ROUND),
            _ => drop(self.topics.remove(&topic)),
        }
    }

    fn on_reviewed(&mut self, (topic, notes, outcome): Reviewed) {
        let (now, Some(care)) = (self.service.clock.now(), self.topics.get_mut(&topic)) else { return };
        care.notes = notes;
        care.retry_after =
            outcome.map_or((care.retry_after * 2).clamp(RETRY_MIN, RETRY_MAX), |_| Duration::ZERO);
        care.not_before = now + outcome.map_or(care.retry_after, |_| REST);
        // It may have been wanted again meanwhile. One that needs no review stays until it has rested.
        care.due = care.due.or(outcome.unwrap_or(Some(Duration::ZERO)).map(|pause| now + pause));
        let at = care.due.unwrap_or(now);
        self.enqueue(topic, at);
    }
}

async fn run(service: Arc<BrokerService>, topic: TopicName, mut notes: Notes) -> Reviewed {
    let outcome = review(&service, &topic, &mut notes).await;
    let outcome = outcome.inspect(|_| UNREVIEWED.worked());
    let outcome = outcome.map_err(|error| UNREVIEWED.failed(service.clock.now(), topic.as_str(), &error));
    (topic, notes, outcome)
}

/// The reasons that nobody tells of.
async fn find_topics(service: &Arc<BrokerService>) {
    let (mut held, mut read_all_at) = (HashSet::new(), Duration::ZERO);
    loop {
        let now = service.clock.now();
        let is_missed = service.scalable.wanted.is_incomplete.swap(false, Ordering::Relaxed);
        if is_missed || now >= read_all_at {
            held.clear();
            read_all_at = now + ANYWAY_EVERY;
        }
        if let Err(error) = read_new_bundles(service, &mut held).await {
            UNREVIEWED.failed(now, "their records", &error);
        }
        let segments = service.topics.busy_segments(now);
        stream::iter(segments)
            .for_each_concurrent(TOPICS_AT_A_TIME, |segment| tell_if_hot(service, segment))
            .await;
        service.clock.sleep(ROUND).await;
    }
}

/// `known`: the bundles whose topics have been looked for. A broker that is alone has `None` for all.
async fn read_new_bundles(
    service: &BrokerService,
    known: &mut HashSet<Option<(NamespaceName, BundleRange)>>,
) -> Result<(), StoreError> {
    let held: HashSet<_> = match &service.cluster {
        Some(cluster) => cluster.held().into_iter().map(Some).collect(),
        None => HashSet::from([None]),
    };
    let namespaces: HashSet<_> =
        held.difference(known).map(|new| new.as_ref().map(|(namespace, _)| namespace)).collect();
    for namespace in namespaces {
        let unsettled = |record: &Record| (!record.is_settled()).then_some(());
        let topics = service.store.scan_scalable(namespace, unsettled).await?;
        topics.keys().for_each(|topic| service.scalable.wanted.add(topic));
    }
    *known = held;
    Ok(())
}

async fn tell_if_hot(service: &Arc<BrokerService>, segment: Handle) {
    let (Ok(name), Ok((traffic, policy))) = (segment.name().parse(), segment.traffic().await) else { return };
    let policy = policy.unwrap_or_default();
    if policy.enabled
        && policy.heat(traffic) > 1.0
        && let Err(error) = request(service, &name, Request::Review).await
    {
        tracing::debug!(segment = segment.name(), %error, "tell the controller of a hot segment");
    }
}
