//! Runs the topic workloads of a soak test, each from its first message to the check that all messages were
//! delivered.
//!
//! The soak's main loop starts the workloads. They must not depend on which processes are restarted.

use super::consumer::{Subscription, read};
use super::producer::{Pace, Stream, produce};
use super::world::{Verb, World, count};
use anyhow::{Context, Result};
use futures::future::{join, join_all};
use magnetar_common::clock::Clock;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const KINDS: [SubType; 4] = [SubType::Exclusive, SubType::Shared, SubType::Failover, SubType::KeyShared];
/// Timeout from the last receipt until every subscription has received all messages.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time that a client stays connected. The maximum is twice as long.
const SESSION: Duration = Duration::from_secs(15);
/// Number of topics that exist for the whole run.
const LONG_LIVED_TOPICS: u64 = 4;
/// Period with which the publish rate of a long-lived topic rises and falls.
const RATE_PERIOD: Duration = Duration::from_secs(120);
/// Number of short-lived topics that exist at a time. Each is created, used and deleted.
const SHORT_LIVED_TOPICS: u64 = 3;
const SMALL_TOPIC_RATE: f64 = 50.0;
/// Number of topics that are used briefly and then left idle until they are unloaded.
const IDLE_TOPICS: u64 = 40;
/// TTL of the messages that are never consumed.
const TTL_SECONDS: u64 = 5;
/// Timeout for all messages to expire. The broker checks every second, but a busy machine needs longer.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

/// Parameters that all topic workloads share.
pub(super) struct WorkloadConfig {
    /// Total messages per second on the long-lived topics.
    pub(super) rate: f64,
    /// Time without clients after which a broker unloads a topic.
    pub(super) idle: Duration,
}

/// Runs all workloads until the stop signal, and then until their final checks are complete.
pub(super) async fn run_all(world: Arc<World>, config: WorkloadConfig) -> Result<()> {
    let tenant = json!({"adminRoles": [], "allowedClusters": ["standalone"]});
    world.admin(Verb::Put(Some(tenant)), "tenants/soak", &[409]).await?;
    make_namespace(&world, "soak/day").await?;
    make_namespace(&world, "soak/short").await?;
    world.admin(Verb::Post(json!(TTL_SECONDS)), "namespaces/soak/short/messageTTL", &[]).await?;

    let mut workloads = tokio::task::JoinSet::new();
    for number in 0..LONG_LIVED_TOPICS {
        workloads.spawn(long_lived_topic(world.clone(), number, config.rate / LONG_LIVED_TOPICS as f64));
    }
    for number in 0..SHORT_LIVED_TOPICS {
        workloads.spawn(short_lived_topics(world.clone(), number));
    }
    workloads.spawn(idle_topics(world.clone(), config.idle));
    workloads.spawn(short_lived_namespaces(world.clone()));
    workloads.spawn(expiry(world.clone()));
    while let Some(workload) = workloads.join_next().await {
        workload.context("a topic workload panicked")??;
    }
    Ok(())
}

async fn make_namespace(world: &World, name: &str) -> Result<()> {
    world
        .admin(Verb::Put(Some(json!({"bundles": {"numBundles": 4}}))), &format!("namespaces/{name}"), &[409])
        .await?;
    Ok(())
}

/// Publishes at `pace` with consumers on every subscription, until each subscription has received all
/// messages.
async fn use_topic(world: &World, stream: &Stream, subscriptions: &[Subscription], pace: &Pace) {
    let consumers = subscriptions.iter().flat_map(|subscription| {
        (0..subscription.consumers).map(move |_| subscription.consume(world, stream, pace.session))
    });
    let finished = async {
        produce(world, stream, pace).await;
        let end = world.clock.now() + DELIVERY_TIMEOUT;
        for subscription in subscriptions {
            while subscription.deliveries().seen() < stream.acknowledged() {
                if world.clock.now() > end {
                    return report_missing_messages(world, stream, subscription).await;
                }
                world.clock.sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::select! {
        () = finished => {}
        _ = join_all(consumers) => {}
    }
}

async fn report_missing_messages(world: &World, stream: &Stream, subscription: &Subscription) {
    let (seen, missing) = {
        let deliveries = subscription.deliveries();
        (deliveries.seen(), deliveries.missing())
    };
    let path = format!("{}/stats", stream.topic.replace("://", "/"));
    let stats = world.admin(Verb::Get, &path, &[]).await.map(|response| response.body);
    world.problem(format!(
        "{} {}: {} of {} acknowledged messages were never delivered, starting with {missing}; {:?}; \
         {stats:?}",
        stream.topic,
        subscription.name,
        stream.acknowledged() - seen,
        stream.acknowledged(),
        subscription.last_error(),
    ));
}

/// Runs a topic with continuous traffic, one ordered subscription and one shared or key-shared subscription.
async fn long_lived_topic(world: Arc<World>, number: u64, rate: f64) -> Result<()> {
    let stream = Stream::new(&world, format!("persistent://soak/day/resident-{number}"));
    let kinds = if number.is_multiple_of(2) { [KINDS[0], KINDS[1]] } else { [KINDS[2], KINDS[3]] };
    let subscriptions = kinds.map(Subscription::new);
    for subscription in &subscriptions {
        subscription.create(&world, &stream).await;
    }
    let varying_rate = move |now: Duration| {
        let phase = now.as_secs_f64() / RATE_PERIOD.as_secs_f64() + number as f64 / LONG_LIVED_TOPICS as f64;
        rate * (1.0 + 0.8 * (phase * std::f64::consts::TAU).sin())
    };
    let pace = Pace { rate: Box::new(varying_rate), total: None, session: SESSION };
    tokio::select! {
        () = use_topic(&world, &stream, &subscriptions, &pace) => {}
        () = read(&world, &stream, SESSION) => {}
    }
    Ok(())
}

/// Creates, uses and deletes topics one after another. Topic names are reused.
async fn short_lived_topics(world: Arc<World>, number: u64) -> Result<()> {
    for round in 0.. {
        if world.stop.is_triggered() {
            break;
        }
        let topic = format!("persistent://soak/day/visitor-{number}-{}", round % 3);
        use_and_delete_topic(&world, topic, KINDS[(round + number) as usize % KINDS.len()]).await?;
    }
    Ok(())
}

async fn use_and_delete_topic(world: &World, topic: String, kind: SubType) -> Result<()> {
    let stream = Stream::new(world, topic);
    let subscriptions = [Subscription::new(kind)];
    subscriptions[0].create(world, &stream).await;
    let total = Some(100 + world.random.below(400));
    let pace = Pace { rate: Box::new(|_| SMALL_TOPIC_RATE), total, session: Duration::from_secs(3) };
    use_topic(world, &stream, &subscriptions, &pace).await;
    let path = format!("{}?force=true", stream.topic.replace("://", "/"));
    world.admin(Verb::Delete, &path, &[404]).await?;
    count(&world.counts.topics_deleted);
    Ok(())
}

/// Sends a few messages to each of many topics in turn, and leaves each idle until it is unloaded.
async fn idle_topics(world: Arc<World>, idle: Duration) -> Result<()> {
    let make = |number| {
        let stream = Stream::new(&world, format!("persistent://soak/day/sleeper-{number}"));
        (stream, [Subscription::new(KINDS[number as usize % KINDS.len()])])
    };
    let topics: Vec<_> = (0..IDLE_TOPICS).map(make).collect();
    for total in (3..).step_by(3) {
        for (stream, subscriptions) in &topics {
            if world.stop.is_triggered() {
                return Ok(());
            }
            subscriptions[0].create(&world, stream).await;
            let pace = Pace { rate: Box::new(|_| SMALL_TOPIC_RATE), total: Some(total), session: SESSION };
            let next = world.clock.sleep(idle * 2 / IDLE_TOPICS as u32);
            join(use_topic(&world, stream, subscriptions, &pace), next).await;
        }
    }
    Ok(())
}

/// Creates, uses and deletes namespaces one after another.
async fn short_lived_namespaces(world: Arc<World>) -> Result<()> {
    for number in 0.. {
        if world.stop.is_triggered() {
            break;
        }
        let namespace = format!("soak/night-{number}");
        make_namespace(&world, &namespace).await?;
        use_and_delete_topic(&world, format!("persistent://{namespace}/topic"), KINDS[number % KINDS.len()])
            .await?;
        world.admin(Verb::Delete, &format!("namespaces/{namespace}"), &[404]).await?;
        count(&world.counts.namespaces_deleted);
    }
    Ok(())
}

/// Publishes messages that are never consumed, and checks that they expire.
async fn expiry(world: Arc<World>) -> Result<()> {
    let stream = Stream::new(&world, "persistent://soak/short/expiring".into());
    Subscription::new(SubType::Shared).create(&world, &stream).await;
    let pace = Pace { rate: Box::new(|_| SMALL_TOPIC_RATE), total: None, session: SESSION };
    produce(&world, &stream, &pace).await;
    let path = format!("{}/stats", stream.topic.replace("://", "/"));
    let end = world.clock.now() + EXPIRY_TIMEOUT;
    loop {
        let stats = world.admin(Verb::Get, &path, &[]).await?.json()?;
        if stats["subscriptions"]["shared"]["msgBacklog"] == 0 {
            return Ok(());
        }
        if world.clock.now() > end {
            world.problem(format!("{}: messages do not expire: {stats}", stream.topic));
            return Ok(());
        }
        world.clock.sleep(POLL_INTERVAL * 5).await;
    }
}
