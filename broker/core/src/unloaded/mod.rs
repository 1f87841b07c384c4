//! Looks after the topics that this broker owns and does not hold: expiry, retention, compaction and quotas hold for them too, and their
//! backlogs are in the metrics.
//!
//! A topic that is not in memory changes only by time and by policies. So each is looked at once: when its bundle comes here,
//! when it leaves memory, and when policies change. That costs a share of a request to the metadata store, and gives its figures
//! and the time at which something is due. Only then it is loaded, does what is due, and leaves again, unless a client has come
//! meanwhile. All of it takes turns with pauses, so that it never takes more than a share of a processor, however many topics
//! there are.

mod claims;
mod figures;
mod namespaces;
mod records;
mod stored_topic;
#[cfg(test)]
mod tests;
mod visit;

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::trouble::Trouble;
use magnetar_broker_topic::policies::TopicPolicies;
use magnetar_broker_topic::{AtRest, READERS_BACK};
use magnetar_common::layout;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::{Map, Value};

use claims::Claims;
pub use figures::{Figures, Unloaded};
use namespaces::Namespaces;
use records::{Pages, TopicRecords};
use stored_topic::{Due, StoredTopic};

use crate::namespace::StoreError;
use crate::service::BrokerService;

/// Between two rounds.
const ROUND: Duration = Duration::from_secs(2);

/// Between two searches for topics that have failed. Mostly their clients have loaded them again long before.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// After some work there is a pause of so many times its duration: a fifth of a thread's time is spent.
const PAUSES: u32 = 4;

/// A topic that was visited is not visited again for this long, or for a tenth of the age at which its messages expire.
const REVISIT_MIN: Duration = Duration::from_secs(60);

/// The same where a visit did not change what it was for, or where a topic's records do not tell when something is due although
/// it was closed: a cursor's state is too large for them.
const REVISIT_RARELY: Duration = Duration::from_secs(60 * 60);

/// After a look or a visit that failed.
const RETRY_AFTER: Duration = Duration::from_secs(60);

static UNSEEN: Trouble = Trouble::new("look at topics that are not in memory");

/// Runs until `stop` is given.
pub async fn look_after(service: Arc<BrokerService>, stop: Signal) {
    let mut keeper = Keeper::new(Arc::clone(&service));
    let rounds = async {
        loop {
            keeper.round().await;
            service.clock.sleep(ROUND).await;
        }
    };
    tokio::select! {
        () = stop.given() => {}
        () = rounds => {}
    }
}

/// A topic that was visited, as it was when it had nothing more to do.
struct Left {
    figures: Figures,
    at_rest: AtRest,
    dirty_since_ms: Option<u64>,
}

struct Keeper {
    service: Arc<BrokerService>,
    claims: Claims,
    namespaces: Namespaces,
    swept_at: Duration,
}

impl Keeper {
    fn new(service: Arc<BrokerService>) -> Self {
        Keeper {
            service,
            claims: Claims::default(),
            namespaces: Namespaces::default(),
            swept_at: Duration::ZERO,
        }
    }

    async fn round(&mut self) {
        let service = Arc::clone(&self.service);
        if let Err(error) = self.claims.follow(&service).await {
            UNSEEN.failed(service.clock.now(), "bundles that nobody serves", &error);
        }
        if let Err(error) = self.namespaces.follow(&service).await {
            UNSEEN.failed(service.clock.now(), "their namespaces", &error);
        }
        self.look_at_departed().await;
        // One namespace at a time: what has left memory or is due does not wait for all of them.
        if let Some(namespace) = self.namespaces.next() {
            let began = service.clock.now();
            match look_through(&service, &namespace).await {
                Ok(()) => UNSEEN.worked(),
                Err(error) => {
                    UNSEEN.failed(service.clock.now(), namespace.as_str(), &error);
                    self.namespaces.again(namespace, began + RETRY_AFTER);
                }
            }
        }
        visit::visit_due(&service).await;
    }

    /// Topics that have left memory since the last round, or are gone.
    async fn look_at_departed(&mut self) {
        let now = self.service.clock.now();
        if now >= self.swept_at + SWEEP_EVERY {
            self.swept_at = now;
            self.service.topics.sweep();
        }
        for topic in &self.service.topics.take_departed() {
            // A standalone's store answers at once, and thousands may have left together.
            tokio::task::yield_now().await;
            // It may have been used until then.
            self.service.unloaded.forget(topic);
            look_again(&self.service, topic, None).await;
        }
    }
}

/// Looks at every topic of a namespace that is owned and not in memory.
async fn look_through(service: &BrokerService, namespace: &NamespaceName) -> Result<(), StoreError> {
    let Some(shared) = service.store.policies_in_force(namespace).await? else { return Ok(()) };
    let Ok(Value::Object(shared)) = serde_json::to_value(shared) else { return Ok(()) };
    let own = namespaces::own_policies(service, namespace).await?;
    let default = TopicPolicies::new(&shared, &Map::new());
    for scheme in layout::STORED_SCHEMES {
        let mut pages = Pages::new(Arc::clone(&service.metadata), namespace.clone(), scheme);
        loop {
            let began = service.clock.now();
            let Some(topics) = pages.next().await? else { break };
            for (topic, records) in topics {
                if is_ours(service, &topic) {
                    let own = own.get(&topic.whole()).map(|own| TopicPolicies::new(&shared, own));
                    let policies = own.unwrap_or_else(|| default.clone()).of(&topic);
                    note(service, &topic, &records, &policies, None).await;
                }
            }
            rest(service, began).await;
        }
    }
    Ok(())
}

/// Owned, and not in memory.
fn is_ours(service: &BrokerService, topic: &TopicName) -> bool {
    service.ownership.is_owned(topic) && service.topics.get(topic).is_none()
}

/// Looks at one topic. `left`: what it said when it left memory after a visit.
async fn look_again(service: &BrokerService, topic: &TopicName, left: Option<Left>) {
    if topic.domain() != magnetar_common::topic_name::Domain::Persistent || !is_ours(service, topic) {
        return service.unloaded.forget(topic);
    }
    let records = TopicRecords::read(&service.metadata, topic).await.map_err(StoreError::from);
    match (records, service.policies.of(topic).await) {
        (Ok(records), Ok(policies)) => note(service, topic, &records, &policies, left).await,
        (Err(error), _) | (_, Err(error)) => {
            let (now, now_ms) = (service.clock.now(), service.clock.unix_ms());
            UNSEEN.failed(now, topic.as_str(), &error);
            let figures = left.map(|left| left.figures);
            service.unloaded.note(topic.clone(), figures, Due::At(later(now_ms, RETRY_AFTER)), now_ms);
        }
    }
}

/// Notes the topic's figures, and when it is due.
async fn note(
    service: &BrokerService,
    topic: &TopicName,
    records: &TopicRecords,
    policies: &TopicPolicies,
    left: Option<Left>,
) {
    let (now, now_ms) = (service.clock.now(), service.clock.unix_ms());
    let Some(record) = &records.ledgers else { return service.unloaded.forget(topic) };
    let stored = match StoredTopic::new(topic.as_str(), record, &records.cursors) {
        Ok(stored) => stored,
        // Loading the topic reports more. Nothing is done to what cannot be understood.
        Err(error) => {
            UNSEEN.failed(now, topic.as_str(), &error);
            return service.unloaded.forget(topic);
        }
    };
    let oldest_ms = left.as_ref().and_then(|left| left.at_rest.oldest_ms);
    let unused_ms = service.unloaded.unused_ms(topic).unwrap_or(now_ms);
    let compaction_ms = stored.compaction_ms(policies, left.as_ref().and_then(|left| left.dirty_since_ms));
    // A visit leaves a compaction that waits for more entries to reach the minimum lag, so it may be worth repeating soon.
    let compaction_ms = compaction_ms.map(|at| at.max(now_ms + 1));
    let due = stored.due(policies, oldest_ms, unused_ms, now_ms).earlier(compaction_ms);
    // Clients that lost their broker may be on their way, and are better served by a topic that was loaded for them.
    let back = later(now_ms, READERS_BACK);
    let due = match (&left, due) {
        (None, Due::Never) => Due::Never,
        (None, Due::Unknown) => Due::At(back),
        (None, Due::At(at)) => Due::At(at.max(back)),
        (Some(_), Due::Unknown) => Due::At(later(now_ms, REVISIT_RARELY)),
        // The visit has just not changed it.
        (Some(_), Due::At(at)) if at <= now_ms => Due::At(later(now_ms, REVISIT_RARELY)),
        (Some(_), Due::At(at)) => {
            let pause = policies.expiry().map_or(REVISIT_MIN, |age| REVISIT_MIN.max(age / 10));
            Due::At(at.max(later(now_ms, pause)))
        }
        (Some(_), Due::Never) => Due::Never,
    };
    // A client may have loaded it meanwhile; metrics take what the topic says itself then.
    service.unloaded.note(topic.clone(), stored.figures().or(left.map(|left| left.figures)), due, now_ms);
}

fn later(now_ms: u64, by: Duration) -> u64 {
    now_ms.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX))
}

/// Leaves the processor, the metadata store and the bookies to others.
async fn rest(service: &BrokerService, began: Duration) {
    let worked = service.clock.now().saturating_sub(began);
    service.clock.sleep(worked * PAUSES).await;
}
