//! Tests that unused topics and subscriptions are deleted, and that nothing else is.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::Retention;
use magnetar_common::clock::{Clock, SharedClock};
use tokio::sync::mpsc;

use crate::policies::{Fixed, Inactive, Keeps, TopicPolicies};
use crate::testing::*;
use crate::*;

/// A clock that never returns the same time twice, like a real clock.
struct Ticking {
    clock: SharedClock,
    ticks: AtomicU64,
}

impl Clock for Ticking {
    fn now(&self) -> Duration {
        self.clock.now() + Duration::from_nanos(self.ticks.fetch_add(1, Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(duration)
    }
}

const MINUTE: Duration = Duration::from_secs(60);

fn going(keeps: Keeps) -> TopicPolicies {
    TopicPolicies { inactive: Some(Inactive { after: MINUTE, keeps }), ..Default::default() }
}

async fn delete(topic: &Handle, before: Duration) -> Result<(), TopicError> {
    topic.close(CloseReason::Inactive { before }).await
}

fn stays(outcome: Result<(), TopicError>) -> bool {
    matches!(outcome, Err(TopicError::InUse(_)))
}

#[tokio::test]
async fn an_inactive_topic_is_reported_and_may_be_deleted() {
    let mut world = World::start().await;
    let (unused, mut reported) = mpsc::unbounded_channel();
    world.env.unused = unused;
    let topic = world.topic().await;
    assert!(stays(delete(&topic, Duration::ZERO).await), "a topic that was just loaded must be kept");
    world.clock.advance(MINUTE / 2);
    let producer = Peer::producing(&topic).await;
    topic.close_producer(producer.producer(0)).await.unwrap();
    world.clock.advance(MINUTE * 3 / 4);
    assert!(stays(delete(&topic, MINUTE * 60).await), "a topic that was used since its load must be kept");
    world.clock.advance(MINUTE / 4);
    assert_eq!(reported.recv().await.as_deref(), Some(topic.name()));
    delete(&topic, Duration::ZERO).await.unwrap();
    topic.closed().await;
}

#[tokio::test]
async fn the_policy_decides_which_content_prevents_deletion() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send("kept");
    producer.receipts(1).await;
    topic.close_producer(producer.producer(0)).await.unwrap();
    world.clock.advance(MINUTE);
    assert!(stays(delete(&topic, Duration::ZERO).await), "by default, a topic with a message must be kept");
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    topic.set_policies(going(Keeps::Subscriptions));
    assert!(stays(delete(&topic, Duration::ZERO).await), "a topic with a subscription must be kept");
    topic.set_policies(going(Keeps::Backlogs));
    assert!(stays(delete(&topic, Duration::ZERO).await), "a topic with a backlog must be kept");
    topic.skip_all("s").await.unwrap();
    let retained = Retention { time: Some(MINUTE * 10), size_bytes: None };
    topic.set_policies(TopicPolicies { retention: retained, ..going(Keeps::Backlogs) });
    assert!(stays(delete(&topic, Duration::ZERO).await), "a topic with retained messages must be kept");
    topic.set_policies(TopicPolicies { inactive: None, ..Default::default() });
    assert!(stays(delete(&topic, MINUTE * 60).await), "a topic without an inactivity policy must be kept");
    topic.set_policies(going(Keeps::Backlogs));
    delete(&topic, Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn a_subscription_expires_after_its_last_consumer_wherever_its_topic_was_meanwhile() {
    let mut world = World::start().await;
    world.env.environment.clock = Arc::new(Ticking { clock: world.clock.clone(), ticks: AtomicU64::new(0) });
    let expiring = || TopicPolicies { subscription_expiry: Some(MINUTE), ..Default::default() };
    let names = async |topic: &Handle| topic.subscriptions().await.unwrap().into_iter().collect::<Vec<_>>();
    let topic = world.topic().await;
    topic.create_subscription("unused", StartPosition::Latest, Default::default()).await.unwrap();
    let consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    topic.set_policies(expiring());
    world.clock.advance(MINUTE * 2);
    until("the subscription without consumers expires", || async { names(&topic).await == ["s"] }).await;
    topic.close_consumer(consumer.consumer(0)).await.unwrap();
    world.clock.advance(MINUTE * 3 / 4);
    let topic = world.reload(&topic).await;
    topic.set_policies(expiring());
    assert_eq!(names(&topic).await, ["s"]);
    world.clock.advance(MINUTE / 4);
    until("the other subscription expires", || async { names(&topic).await.is_empty() }).await;
}

#[tokio::test]
async fn the_subscription_of_an_amqp_queue_does_not_expire_after_a_reload() {
    let world = expiring_world().await;
    let topic = world.topic().await;
    for name in [AMQP_SUBSCRIPTION, "unused"] {
        topic.create_subscription(name, StartPosition::Earliest, Default::default()).await.unwrap();
    }
    let topic = world.reload(&topic).await;
    assert_eq!(settled_subscriptions(&topic).await.len(), 2);
    world.clock.advance(MINUTE * 2);
    until("a subscription expires", || async { topic.subscriptions().await.unwrap().len() < 2 }).await;
    assert_eq!(settled_subscriptions(&topic).await, [AMQP_SUBSCRIPTION]);
}

#[tokio::test]
async fn a_consumer_that_comes_back_in_time_has_its_subscription() {
    let world = World::start().await;
    let topic = world.topic().await;
    drop(Peer::consuming(&topic, SubscriptionType::Exclusive).await);
    topic.close(CloseReason::Unload).await.unwrap();
    world.clock.advance(MINUTE * 10);
    let topic = world.topic().await;
    topic.set_policies(TopicPolicies { subscription_expiry: Some(MINUTE), ..Default::default() });
    let _back = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    world.clock.advance(MINUTE * 10);
    assert_eq!(topic.subscriptions().await.unwrap().into_iter().collect::<Vec<_>>(), ["s"]);
}

#[tokio::test]
async fn a_fenced_owner_deletes_nothing_of_the_next_owner() {
    let world = World::start().await;
    let old = world.topic().await;
    world.clock.advance(MINUTE * 10);
    let new = world.topic().await;
    new.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let refused = delete(&old, Duration::ZERO).await;
    assert!(refused.is_err());
    let new = world.reload(&new).await;
    assert_eq!(new.subscriptions().await.unwrap(), ["s"]);
}

/// After a crash it is unknown whether the consumer was connected until the end, so the idle time restarts.
#[tokio::test]
async fn the_time_of_a_subscription_whose_broker_died_begins_anew() {
    let world = World::start().await;
    let died = world.topic().await;
    let _consumer = Peer::consuming(&died, SubscriptionType::Exclusive).await;
    world.clock.advance(MINUTE * 10);
    let topic = world.topic().await;
    topic.set_policies(TopicPolicies { subscription_expiry: Some(MINUTE), ..Default::default() });
    world.clock.advance(MINUTE / 2);
    for _ in 0..3 {
        assert_eq!(topic.subscriptions().await.unwrap(), ["s"]);
    }
    world.clock.advance(MINUTE / 2);
    until("the subscription expires", || async { topic.subscriptions().await.unwrap().is_empty() }).await;
}

async fn expiring_world() -> World {
    let mut world = World::start().await;
    let policies = TopicPolicies { subscription_expiry: Some(MINUTE), ..Default::default() };
    world.env.policies = Arc::new(Fixed(policies));
    world
}

/// Returns the subscriptions after the topic has finished its due work.
async fn settled_subscriptions(topic: &Handle) -> Vec<String> {
    topic.subscriptions().await.unwrap();
    topic.subscriptions().await.unwrap()
}

#[tokio::test]
async fn a_subscription_expires_although_its_topic_is_reloaded_or_its_broker_dies_every_ten_seconds() {
    for crashes in [false, true] {
        let world = expiring_world().await;
        let mut topic = world.topic().await;
        topic.create_subscription("s", StartPosition::Latest, Default::default()).await.unwrap();
        for round in 1..=7 {
            world.clock.advance(MINUTE / 6);
            let left = settled_subscriptions(&topic).await;
            assert!(round >= 6 || left == ["s"], "round {round}");
            topic = if crashes { world.topic().await } else { world.reload(&topic).await };
            settled_subscriptions(&topic).await;
        }
        assert_eq!(settled_subscriptions(&topic).await, [""; 0], "crashes: {crashes}");
    }
}

#[tokio::test]
async fn after_an_outage_consumers_have_time_to_return_even_if_the_topic_moves_again() {
    let world = expiring_world().await;
    let topic = world.topic().await;
    let _consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    topic.close(CloseReason::Shutdown).await.unwrap();
    world.clock.advance(MINUTE * 60);
    let topic = world.topic().await;
    settled_subscriptions(&topic).await;
    world.clock.advance(Duration::from_secs(5));
    let topic = world.reload(&topic).await;
    assert_eq!(settled_subscriptions(&topic).await, ["s"]);
    world.clock.advance(Duration::from_secs(10));
    until("the subscription expires", async || topic.subscriptions().await.unwrap().is_empty()).await;
}

#[tokio::test]
async fn a_consumer_that_joined_a_long_unused_subscription_keeps_it_over_a_crash() {
    let world = expiring_world().await;
    let died = world.topic().await;
    died.create_subscription("s", StartPosition::Latest, Default::default()).await.unwrap();
    world.clock.advance(MINUTE * 5 / 6);
    settled_subscriptions(&died).await;
    let _consumer = Peer::consuming(&died, SubscriptionType::Exclusive).await;
    world.clock.advance(MINUTE * 10);
    let topic = world.topic().await;
    world.clock.advance(MINUTE / 2);
    assert_eq!(settled_subscriptions(&topic).await, ["s"]);
}

#[tokio::test]
async fn a_topic_becomes_inactive_although_it_is_reloaded_often_and_a_client_restarts_the_clock() {
    let mut world = World::start().await;
    world.env.policies = Arc::new(Fixed(going(Keeps::Subscriptions)));
    let mut topic = world.topic().await;
    for round in 1..=9 {
        assert!(stays(delete(&topic, Duration::ZERO).await), "round {round}");
        if round == 4 {
            let producer = Peer::producing(&topic).await;
            topic.close_producer(producer.producer(0)).await.unwrap();
            topic.stats().await.unwrap();
        }
        world.clock.advance(MINUTE / 6);
        topic = world.reload(&topic).await;
    }
    delete(&topic, Duration::ZERO).await.unwrap();
}
