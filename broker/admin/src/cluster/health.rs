//! Serves `/brokers/health`, which stores a test message in a topic of this broker and reads it back.
//!
//! Only one test message is in flight at a time, and all concurrent callers share its result. No further
//! message is sent while it is pending, so frequent probes during an outage do not accumulate work.
//!
//! The topic is in the default pool of bookies. Other pools that the broker needs are judged by their registered bookies,
//! and by whether the broker reaches them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use magnetar_broker_cluster::fitness::{Lack, Stance};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::{ClientError, Consumer, ConsumerOptions, Producer, ProducerEvent};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::Format;
use magnetar_broker_metadata::cancellation::within;
use magnetar_broker_metadata::namespace::heartbeat_of;
use magnetar_broker_topic::{Handle, InitialPosition, SubscriptionType};
use magnetar_common::bookies::Bookies;
use magnetar_common::pools::PoolName;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::{api, entry};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::http::error::{AdminError, AdminResult};
use crate::http::routes::Requirement::Metrics;
use crate::http::routes::get;
use crate::survey::{RecentDemands, too_few_bookies};
use crate::{Routes, Service};

/// Time after which a pending test message counts as a failed check. Real producers would time out soon
/// after.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time that a caller waits for the result, even if the pending test message is already overdue.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// Time after the start of a test during which its result is reused.
const RESULT_TTL: Duration = Duration::from_secs(1);
/// Time after which a pending test message is abandoned, so that the next check sends a new one.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for reading the bookie registry, in order to check a pool or to explain a failed check.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts per check. A retry is needed if the test topic is being unloaded at that
/// moment.
const ATTEMPTS_MAX: usize = 3;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/brokers/health", get(Metrics, health))
        .wrapped(|router| router.layer(Extension(Arc::new(HealthCheck::default()))))
}

async fn health(
    service: Service,
    Extension(check): Extension<Arc<HealthCheck>>,
) -> AdminResult<&'static str> {
    crate::cluster::fitness::fail_if_aside(&service, &[Stance::Relaying, Stance::Closed])?;
    let unavailable = |reason: String| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason);
    for pool in service.fitness.bookie_pools() {
        if pool.is_default() {
            check.check(&service).await.map_err(unavailable)?;
        } else {
            check.check_pool(&service, &pool).await.map_err(unavailable)?;
        }
    }
    Ok("ok")
}

/// The shared state of the health check: the test in progress, or the most recent one.
#[derive(Default)]
struct HealthCheck {
    test: Mutex<Option<Test>>,
    /// Whether the deletion of the health check topics of departed brokers has been started.
    cleaned: Arc<AtomicBool>,
    demands: Arc<RecentDemands>,
}

#[derive(Clone)]
struct Test {
    began: Duration,
    outcome: Shared<BoxFuture<'static, Result<(), String>>>,
}

impl HealthCheck {
    /// Runs or joins a health check. The error explains why no message can be stored and what to do.
    async fn check(&self, service: &Arc<BrokerService>) -> Result<(), String> {
        let now = service.clock.now();
        let test = self.test(service, now);
        let left = (test.began + STORE_TIMEOUT).saturating_sub(now).max(WAIT_MIN);
        let found = tokio::select! {
            biased;
            outcome = test.outcome => match outcome {
                Ok(()) => return Ok(()),
                Err(reason) => reason,
            },
            () = service.clock.sleep(left) => {
                let waited = service.clock.now().saturating_sub(test.began).as_secs();
                format!("a test message has been waiting for {waited} s")
            }
        };
        Err(format!("no message can be stored: {}", explain(service, found).await))
    }

    /// Fails if the broker reaches too few bookies, or if the pool has too few for any of its namespaces.
    async fn check_pool(&self, service: &Arc<BrokerService>, pool: &PoolName) -> Result<(), String> {
        if service.fitness_report().lacks.contains(&Lack::Bookies) {
            return Err(format!("this broker {}; run `magnetar doctor`", Lack::Bookies));
        }
        let bookies = within(&service.clock, EXPLAIN_TIMEOUT, Bookies::read(&service.metadata))
            .await
            .ok_or("the metadata store is not responding; check etcd")?
            .map_err(|error| format!("the metadata store returned an error: {error}"))?;
        let Some(reason) = too_few_bookies(&bookies, pool, service.config.ensemble) else { return Ok(()) };
        // The pool's namespaces may have a smaller ensemble than the default one.
        let demands = self.demands.get(service).await.known;
        let in_pool = demands.iter().filter(|demand| demand.pool == *pool);
        let smallest = in_pool.map(|demand| demand.quorums.ensemble).min();
        match smallest.map_or(Some(reason), |ensemble| too_few_bookies(&bookies, pool, ensemble)) {
            Some(reason) => Err(format!("no message can be stored: {reason}")),
            None => Ok(()),
        }
    }

    fn test(&self, service: &Arc<BrokerService>, now: Duration) -> Test {
        let mut last = self.test.lock();
        if let Some(test) = &*last
            && (test.outcome.peek().is_none() || now.saturating_sub(test.began) < RESULT_TTL)
        {
            return test.clone();
        }
        let service = Arc::clone(service);
        let cleaned = Arc::clone(&self.cleaned);
        // The test runs in its own task, so that it continues if the callers disconnect.
        let test = tokio::spawn(async move {
            tokio::select! {
                outcome = store_and_read(&service) => {
                    if outcome.is_ok() && !cleaned.swap(true, Ordering::Relaxed) {
                        tokio::spawn(async move { delete_abandoned(&service).await });
                    }
                    outcome
                }
                () = service.clock.sleep(ABANDON_TIMEOUT) => Err("a test message was not stored in time".into()),
            }
        });
        let outcome = test.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string())));
        let test = Test { began: now, outcome: outcome.boxed().shared() };
        *last = Some(test.clone());
        test
    }
}

/// Returns the name of this broker's health check topic. A standalone broker uses a fixed name that does not
/// depend on its address.
fn topic(node: &Node) -> Result<TopicName, String> {
    let id = node.cluster.as_ref().map_or("standalone", |cluster| cluster.id());
    heartbeat_of(id)
        .ok_or_else(|| format!("the broker address {id} is not valid in the name of the health check topic"))
}

async fn store_and_read(service: &Arc<BrokerService>) -> Result<(), String> {
    let topic = topic(service)?;
    let message = message(service);
    let mut reason = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let handle = service.topics.heartbeat(&topic).await.map_err(|error| error.to_string())?;
        match round_trip(service, &topic, &handle, message.clone()).await {
            Ok(received) if received == message => return Ok(()),
            Ok(_) => {
                return Err("the test message that was read back differs from the one that was stored".into());
            }
            Err(error) if handle.is_closed() => reason = error.to_string(),
            Err(error) => return Err(error.to_string()),
        }
    }
    Err(reason)
}

/// Publishes the message, and returns what a consumer receives at its position.
async fn round_trip(
    service: &Arc<BrokerService>,
    name: &TopicName,
    topic: &Handle,
    message: Bytes,
) -> Result<Bytes, ClientError> {
    let (sender, mut events) = mpsc::unbounded_channel();
    let budget = service.messaging.budget_for(topic);
    let mut producer =
        Producer::internal(topic.clone(), service.new_client_id(), Format::Pulsar, budget, sender).await?;
    let options = ConsumerOptions {
        start: None,
        subscription: "health".into(),
        // A random consumer name keeps the subscribe rate limit from rejecting repeated checks.
        consumer_name: Some(format!("{:016x}", service.random.next_u64())),
        kind: SubscriptionType::Exclusive,
        initial_position: InitialPosition::Latest,
        is_durable: false,
    };
    let mut consumer = Consumer::subscribe(&service.messaging, name, options).await?;
    producer.send(0, message).await;
    let Some(ProducerEvent::Outcome { result, .. }) = events.recv().await else {
        return Err(ClientError::Detached);
    };
    let stored = result?.position;
    // The message of an earlier, abandoned check may arrive first.
    loop {
        consumer.grant(1);
        let delivery = consumer.receive().await?;
        if Some(delivery.position) >= stored {
            return Ok(delivery.bytes);
        }
    }
}

/// Builds a test message with a random payload.
fn message(node: &Node) -> Bytes {
    let metadata = api::MessageMetadata {
        producer_name: "health".into(),
        publish_time: node.clock.unix_ms(),
        ..Default::default()
    };
    entry::build(&metadata, &node.random.next_u64().to_be_bytes())
}

/// Extends the failure text `found` with the likely cause and advice, based on the registered bookies.
async fn explain(node: &Node, found: String) -> String {
    let bookies = tokio::select! {
        bookies = Bookies::read(&node.metadata) => bookies,
        () = node.clock.sleep(EXPLAIN_TIMEOUT) => {
            return format!("{found}, and the metadata store is not responding; check etcd");
        }
    };
    let bookies = match bookies {
        Ok(bookies) => bookies,
        Err(error) => return format!("{found}, and the metadata store returned an error: {error}"),
    };
    too_few_bookies(&bookies, &PoolName::default(), node.config.ensemble).unwrap_or_else(|| {
        format!(
            "{found}; {} bookies are registered as writable, so check their logs",
            bookies.writable_in(&PoolName::default()).count()
        )
    })
}

/// Deletes the health check topics of brokers that have left the cluster or changed their address, which
/// would otherwise accumulate.
async fn delete_abandoned(node: &Node) {
    let alive: Vec<TopicName> = match &node.cluster {
        Some(cluster) => cluster.directory().now().keys().filter_map(|id| heartbeat_of(id)).collect(),
        None => Vec::new(),
    };
    let own = topic(node);
    let found = node.store.heartbeats().await.unwrap_or_default();
    for topic in found.iter().filter(|topic| !alive.contains(topic) && own.as_ref() != Ok(topic)) {
        if let Err(error) = node.topics.delete(topic, true, async {}).await {
            tracing::debug!(%topic, %error, "could not delete the health check topic of a departed broker; skipping it");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::future::join_all;
    use magnetar_broker_cluster::loading::{LoadTopic, Purpose};
    use magnetar_broker_cluster::lookup::Owner;
    use magnetar_broker_metadata::config::BrokerConfig;
    use magnetar_broker_topic::TopicError;
    use magnetar_common::Environment;
    use magnetar_common::clock::{ManualClock, SharedClock};
    use magnetar_common::metadata::MemoryStore;

    use super::*;

    /// A topic loader that never finishes, as if it were waiting for bookies. It counts the load attempts.
    #[derive(Default)]
    struct Waiting(AtomicUsize);

    impl LoadTopic for Waiting {
        fn load(&self, _: TopicName, _: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            std::future::pending().boxed()
        }
    }

    async fn until(holds: impl Fn() -> bool) {
        let wait = async {
            while !holds() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), wait).await.expect("in time");
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_test_and_get_the_cause_in_bounded_time() {
        let clock = ManualClock::new();
        let environment = Environment { clock: Arc::clone(&clock) as SharedClock, ..Environment::system() };
        let owner =
            Owner { broker_url: "pulsar://h:1".into(), http_url: "http://h:2".into(), ..Owner::default() };
        let topics = Arc::new(Waiting::default());
        let loader = Arc::clone(&topics) as Arc<dyn LoadTopic>;
        let metadata = Arc::new(MemoryStore::new());
        let service = BrokerService::new(
            Node::alone(BrokerConfig::default(), metadata, environment, owner, loader),
            Default::default(),
        );
        let check = Arc::new(HealthCheck::default());
        for (round, wait) in [STORE_TIMEOUT, WAIT_MIN, WAIT_MIN].into_iter().enumerate() {
            let ask = |_| {
                let check = Arc::clone(&check);
                let service = Arc::clone(&service);
                tokio::spawn(async move { check.check(&service).await })
            };
            let asking: Vec<_> = (0..20).map(ask).collect();
            // Each of the 20 callers has a timeout, and so does the test itself.
            until(|| clock.sleepers() == 21).await;
            clock.advance(wait);
            for outcome in join_all(asking).await {
                let reason = outcome.expect("no panic").expect_err("nothing is stored");
                assert!(reason.contains("needs 3 writable bookies and there are 0"), "{reason}");
                assert!(reason.contains("start bookies"), "{reason}");
            }
            assert_eq!(topics.0.load(Ordering::Relaxed), 1, "round {round}");
        }
    }
}
