//! `/brokers/health`: whether a message can be stored here and read back, found out by doing it.
//!
//! One message is under way at a time, shared by all who ask, in one topic of this broker. While it cannot be stored it stays
//! the only one: however often and by however many the broker is asked meanwhile, nothing gathers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use magnetar_broker_core::client::{ClientError, Consumer, ConsumerOptions, Producer, ProducerEvent};
use magnetar_broker_core::namespace::heartbeat_of;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::Format;
use magnetar_broker_topic::{Handle, InitialPosition, SubscriptionType};
use magnetar_common::bookies::Bookies;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::{api, entry};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::error::{AdminError, AdminResult};
use super::routes::Need::Metrics;
use super::routes::get;
use super::{Routes, Service};
use crate::survey::too_few_bookies;

/// A message that takes longer than this to be stored is as good as refused: publishers would have given up on theirs soon.
const STORED_MAX: Duration = Duration::from_secs(10);
/// Who asks while an older message waits is told no after this.
const ASKED_AGAIN: Duration = Duration::from_secs(1);
/// What was found counts for so long.
const FRESH: Duration = Duration::from_secs(1);
/// A message that is still not stored by then is given up, and the next one tried.
const GIVE_UP: Duration = Duration::from_secs(60);
/// For the look at the bookies that explains a failure.
const EXPLAIN_MAX: Duration = Duration::from_secs(2);
/// The topic may be leaving memory just when it is asked.
const TRIES: usize = 3;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/brokers/health", get(Metrics, health))
        .wrapped(|router| router.layer(Extension(Arc::new(HealthCheck::default()))))
}

async fn health(
    service: Service,
    Extension(check): Extension<Arc<HealthCheck>>,
) -> AdminResult<&'static str> {
    match check.check(&service).await {
        Ok(()) => Ok("ok"),
        Err(reason) => Err(AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason)),
    }
}

/// The test under way, or the last one.
#[derive(Default)]
struct HealthCheck {
    test: Mutex<Option<Test>>,
    /// The topics of brokers that are gone have been deleted.
    cleaned: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Test {
    began: Duration,
    outcome: Shared<BoxFuture<'static, Result<(), String>>>,
}

impl HealthCheck {
    /// An error says why no message can be stored, and what to do.
    async fn check(&self, service: &Arc<BrokerService>) -> Result<(), String> {
        let now = service.clock.now();
        let test = self.test(service, now);
        let left = (test.began + STORED_MAX).saturating_sub(now).max(ASKED_AGAIN);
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

    fn test(&self, service: &Arc<BrokerService>, now: Duration) -> Test {
        let mut last = self.test.lock();
        if let Some(test) = &*last
            && (test.outcome.peek().is_none() || now.saturating_sub(test.began) < FRESH)
        {
            return test.clone();
        }
        let (service, cleaned) = (Arc::clone(service), Arc::clone(&self.cleaned));
        // In a task of its own: it goes on when those who asked have hung up.
        let test = tokio::spawn(async move {
            tokio::select! {
                outcome = store_and_read(&service) => {
                    if outcome.is_ok() && !cleaned.swap(true, Ordering::Relaxed) {
                        tokio::spawn(async move { delete_abandoned(&service).await });
                    }
                    outcome
                }
                () = service.clock.sleep(GIVE_UP) => Err("a test message was never stored".into()),
            }
        });
        let outcome = test.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string())));
        let test = Test { began: now, outcome: outcome.boxed().shared() };
        *last = Some(test.clone());
        test
    }
}

/// The only broker of its cluster has the same topic whatever its address.
fn topic(service: &BrokerService) -> Result<TopicName, String> {
    let id = service.cluster.as_ref().map_or("standalone", |cluster| cluster.id());
    heartbeat_of(id).ok_or_else(|| format!("the address {id} cannot be part of a topic's name"))
}

async fn store_and_read(service: &Arc<BrokerService>) -> Result<(), String> {
    let topic = topic(service)?;
    let message = message(service);
    let mut reason = String::new();
    for _ in 0..TRIES {
        let handle = service.topics.heartbeat(&topic).await.map_err(|error| error.to_string())?;
        match round_trip(service, &topic, &handle, message.clone()).await {
            Ok(received) if received == message => return Ok(()),
            Ok(_) => return Err("the test message was delivered with other bytes than were stored".into()),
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
    let budget = service.budget_for(topic);
    let mut producer =
        Producer::internal(topic.clone(), service.new_client_id(), Format::Pulsar, budget, sender).await?;
    let options = ConsumerOptions {
        subscription: "health".into(),
        // A new name for each check keeps the brokers' subscribe rate from refusing it.
        consumer_name: Some(format!("{:016x}", service.random.next_u64())),
        kind: SubscriptionType::Exclusive,
        initial_position: InitialPosition::Latest,
        is_durable: false,
    };
    let mut consumer = Consumer::subscribe(service, name, options).await?;
    producer.send(0, message).await;
    let Some(ProducerEvent::Outcome { result, .. }) = events.recv().await else {
        return Err(ClientError::Detached);
    };
    let stored = result?.position;
    // The message of a check that was given up can arrive first.
    loop {
        consumer.grant(1);
        let delivery = consumer.receive().await?;
        if Some(delivery.position) >= stored {
            return Ok(delivery.bytes);
        }
    }
}

/// Differs from every other one.
fn message(service: &BrokerService) -> Bytes {
    let metadata = api::MessageMetadata {
        producer_name: "health".into(),
        publish_time: service.clock.unix_ms(),
        ..Default::default()
    };
    entry::build(&metadata, &service.random.next_u64().to_be_bytes())
}

/// What is missing, and what to do. `found` is all that the failure itself tells.
async fn explain(service: &BrokerService, found: String) -> String {
    let bookies = tokio::select! {
        bookies = Bookies::read(&service.metadata) => bookies,
        () = service.clock.sleep(EXPLAIN_MAX) => {
            return format!("{found}, and the metadata store does not answer; look at etcd");
        }
    };
    let bookies = match bookies {
        Ok(bookies) => bookies,
        Err(error) => return format!("{found}, and the metadata store fails: {error}"),
    };
    too_few_bookies(&bookies, service.config.ensemble).unwrap_or_else(|| {
        format!(
            "{found}; {} bookies say that they take messages: look at their logs",
            bookies.writable().count()
        )
    })
}

/// Deletes the topics of brokers that are gone for good, or had another address: else each would leave one.
async fn delete_abandoned(service: &BrokerService) {
    let alive: Vec<TopicName> = match &service.cluster {
        Some(cluster) => cluster.directory().now().keys().filter_map(|id| heartbeat_of(id)).collect(),
        None => Vec::new(),
    };
    let own = topic(service);
    let found = service.store.heartbeats().await.unwrap_or_default();
    for topic in found.iter().filter(|topic| !alive.contains(topic) && own.as_ref() != Ok(topic)) {
        if let Err(error) = service.topics.delete(topic, true, async {}).await {
            tracing::debug!(%topic, %error, "delete the heartbeat of a broker that is gone");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::future::join_all;
    use magnetar_broker_core::config::BrokerConfig;
    use magnetar_broker_core::namespace::{LoadTopic, Owner, Purpose};
    use magnetar_broker_topic::TopicError;
    use magnetar_common::Environment;
    use magnetar_common::clock::{ManualClock, SharedClock};
    use magnetar_common::metadata::MemoryStore;

    use super::*;

    /// Topics that wait for bookies for ever.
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
    async fn all_who_ask_share_one_test_and_are_told_what_is_missing_in_bounded_time() {
        let clock = ManualClock::new();
        let environment = Environment { clock: Arc::clone(&clock) as SharedClock, ..Environment::system() };
        let owner =
            Owner { broker_url: "pulsar://h:1".into(), http_url: "http://h:2".into(), ..Owner::default() };
        let topics = Arc::new(Waiting::default());
        let loader = Arc::clone(&topics) as Arc<dyn LoadTopic>;
        let metadata = Arc::new(MemoryStore::new());
        let service =
            Arc::new(BrokerService::alone(BrokerConfig::default(), metadata, environment, owner, loader));
        let check = Arc::new(HealthCheck::default());
        for (round, wait) in [STORED_MAX, ASKED_AGAIN, ASKED_AGAIN].into_iter().enumerate() {
            let ask = |_| {
                let (check, service) = (Arc::clone(&check), Arc::clone(&service));
                tokio::spawn(async move { check.check(&service).await })
            };
            let asking: Vec<_> = (0..20).map(ask).collect();
            // Each who asks has a limit, and so has the test.
            until(|| clock.sleepers() == 21).await;
            clock.advance(wait);
            for told in join_all(asking).await {
                let reason = told.expect("no panic").expect_err("nothing is stored");
                assert!(reason.contains("needs 3 writable bookies and there are 0"), "{reason}");
                assert!(reason.contains("start bookies"), "{reason}");
            }
            assert_eq!(topics.0.load(Ordering::Relaxed), 1, "round {round}");
        }
    }
}
