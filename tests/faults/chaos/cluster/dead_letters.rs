//! Tests dead-lettering to a topic on another broker, while first that broker and then the source topic's
//! broker is killed.
//!
//! Every message must reach the dead-letter topic, and none may remain in the subscription. A dead letter may
//! be duplicated if a kill falls between storing it and acknowledging the original.

use super::CLUSTER_LOCK;
use super::failover::unload;
use anyhow::{Result, ensure};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::CommandRedeliverUnacknowledgedMessages;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::checker::{owner, read_all};
use magnetar_tests::cluster::{Broker, Cluster, Layout};
use magnetar_tests::etcd::program_or_skip;
use magnetar_tests::raw::{Connection, metadata};
use magnetar_tests::{http, wait};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TOPIC: &str = "persistent://public/default/returned";
const SUBSCRIPTION: &str = "s";
/// Number of messages published before each of the two kills.
const MESSAGES: u64 = 3_000;
/// Permits of the consumer that negatively acknowledges every message.
const QUEUE: u32 = 200;
const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_dead_letter_arrives_at_another_broker_whichever_of_the_two_is_killed() -> Result<()> {
    let _turn = CLUSTER_LOCK.lock().await;
    let Some(program) = program_or_skip("chaos/dead-letters") else {
        return Ok(());
    };
    // The long lease ensures that only a killed broker loses its lease.
    let layout = Layout { broker_flags: &["--lease", "8"], ..Layout::local(2) };
    let mut cluster = Cluster::start(program, &layout)?;
    let letters = topic_in_another_bundle(&cluster)?;
    serve(&cluster, TOPIC, 0).await?;
    serve(&cluster, &letters, 1).await?;
    let policy = serde_json::json!({"maxRedeliverCount": 1, "deadLetterTopic": letters});
    let url = format!("{}/subscription/{SUBSCRIPTION}/deadLetterPolicy", admin(&cluster.brokers[0], TOPIC));
    let response = http::put(&url, Some(&policy))?;
    ensure!(response.status < 300, "set the policy: {response:?}");

    let consumer = Consumer::default();
    let addresses = cluster.addresses();
    let runtime = tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        scope.spawn(|| consumer.nack_everything(&addresses, &runtime));
        // The guard stops the consumer on every exit, including a panic, because the scope waits for its
        // thread.
        let _stop_guard = StopGuard(&consumer);
        tokio::task::block_in_place(|| runtime.block_on(kill_both(&mut cluster, &letters)))
    })?;

    let arrived = read_all(&cluster.brokers[0].address, &letters).await?;
    let distinct: BTreeSet<u64> = arrived.iter().copied().collect();
    let missing = (0..2 * MESSAGES).find(|number| !distinct.contains(number));
    ensure!(missing.is_none(), "message {missing:?} did not reach the dead-letter topic");
    ensure!(
        distinct.len() as u64 == 2 * MESSAGES,
        "the dead-letter topic has messages that were never published"
    );
    println!(
        "chaos/dead-letters: {} messages were nacked twice and all reached the dead-letter topic, with {} \
         duplicates",
        distinct.len(),
        arrived.len() - distinct.len()
    );
    Ok(())
}

/// Kills the owner of the dead-letter topic and then the owner of the source topic, each while dead letters
/// are in flight.
async fn kill_both(cluster: &mut Cluster, letters: &str) -> Result<()> {
    publish(&cluster.brokers[0], 0..MESSAGES)?;
    let arrived = wait_for_letters(&cluster.brokers[1], letters, MESSAGES / 10);
    println!("chaos/dead-letters: {arrived} of {MESSAGES} had arrived when their broker was killed");
    cluster.brokers[1].role.kill()?;
    let arrived = wait_for_letters(&cluster.brokers[0], letters, MESSAGES);
    cluster.brokers[1].role.restart()?;
    cluster.wait_for_brokers();
    serve(cluster, letters, 1).await?;

    publish(&cluster.brokers[0], MESSAGES..2 * MESSAGES)?;
    let arrived_now = wait_for_letters(&cluster.brokers[1], letters, arrived + MESSAGES / 10);
    println!(
        "chaos/dead-letters: {arrived_now} of {} had arrived when the source topic's broker was killed",
        arrived + MESSAGES
    );
    cluster.brokers[0].role.kill()?;
    wait::until("nothing is left in the subscription", TIMEOUT, || {
        (backlog(&cluster.brokers[1], TOPIC, SUBSCRIPTION) == Some(0)).then_some(())
    });
    cluster.brokers[0].role.restart()?;
    cluster.wait_for_brokers();
    Ok(())
}

fn admin(broker: &Broker, topic: &str) -> String {
    format!("{}/admin/v2/{}", broker.http, topic.replace("://", "/"))
}

/// Returns the subscription's backlog, or `None` if `broker` does not own the topic.
fn backlog(broker: &Broker, topic: &str, subscription: &str) -> Option<u64> {
    let stats = http::get(&format!("{}/stats", admin(broker, topic))).ok()?.json().ok()?;
    stats["subscriptions"][subscription]["msgBacklog"].as_u64()
}

/// Waits until the dead-letter topic has at least `count` messages, including duplicates, and returns their
/// number.
fn wait_for_letters(broker: &Broker, letters: &str, count: u64) -> u64 {
    wait::until("letters arrive", TIMEOUT, || {
        backlog(broker, letters, "dead-letters").filter(|arrived| *arrived >= count)
    })
}

fn bundle(cluster: &Cluster, topic: &str) -> Result<String> {
    let name = topic.replace("://", "/");
    let response = http::get(&format!("{}/lookup/v2/topic/{name}/bundle", cluster.brokers[0].http))?;
    ensure!(response.status == 200, "the bundle of {topic}: {response:?}");
    Ok(format!("public/default/{}", response.body.trim_matches('"')))
}

/// Returns the name of a topic that is not in the bundle of [`TOPIC`].
fn topic_in_another_bundle(cluster: &Cluster) -> Result<String> {
    let own = bundle(cluster, TOPIC)?;
    for number in 0..100 {
        let letters = format!("persistent://public/default/letters-{number}");
        if bundle(cluster, &letters)? != own {
            return Ok(letters);
        }
    }
    anyhow::bail!("all topics are in one bundle")
}

/// Moves `topic` to the broker with index `by`.
async fn serve(cluster: &Cluster, topic: &str, by: usize) -> Result<()> {
    let from = &cluster.brokers[1 - by];
    let to = &cluster.brokers[by];
    for _ in 0..10 {
        if owner(&from.address, topic).await? == to.address {
            return Ok(());
        }
        unload(from, &bundle(cluster, topic)?, to)?;
    }
    anyhow::bail!("could not move {topic} to the chosen broker")
}

fn publish(broker: &Broker, numbers: Range<u64>) -> Result<()> {
    let mut connection = Connection::connect(&broker.address)?;
    connection.create_producer(1, TOPIC)?;
    connection.publish_all(1, numbers.clone().map(|number| (metadata(number), number.to_be_bytes())))?;
    for _ in numbers {
        connection.expect_receipt()?;
    }
    Ok(())
}

/// A consumer that negatively acknowledges every message that it receives.
#[derive(Default)]
struct Consumer {
    is_over: AtomicBool,
    /// A clone of the connection that the consumer is blocked on, so that it can be shut down.
    connection: Mutex<Option<Connection>>,
}

/// A guard that stops the consumer when dropped.
struct StopGuard<'a>(&'a Consumer);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        let Consumer { is_over, connection } = self.0;
        is_over.store(true, Ordering::SeqCst);
        if let Ok(connection) = connection.lock()
            && let Some(connection) = connection.as_ref()
        {
            let _ = connection.shutdown();
        }
    }
}

impl Consumer {
    /// Runs the consumer until it is stopped. Reconnects to the topic's current owner whenever the connection
    /// closes.
    fn nack_everything(&self, addresses: &[String], runtime: &tokio::runtime::Handle) {
        for address in addresses.iter().cycle() {
            if self.is_over.load(Ordering::SeqCst) {
                return;
            }
            let owner = runtime.block_on(owner(address, TOPIC));
            let _ = owner.and_then(|owner| self.nack_at(&owner));
            wait::pause(Duration::from_millis(20));
        }
    }

    fn nack_at(&self, address: &str) -> Result<()> {
        let mut connection = Connection::connect(address)?;
        *self.connection.lock().expect("no panic") = Some(connection.try_clone()?);
        connection.subscribe(1, TOPIC, SUBSCRIPTION, SubType::Shared)?;
        connection.flow(1, QUEUE)?;
        while !self.is_over.load(Ordering::SeqCst) {
            let id = connection.expect(|frame| match frame.command {
                Command::Message(message) => Some(message.message_id),
                _ => None,
            })?;
            connection.flow(1, 1)?;
            connection.send(CommandRedeliverUnacknowledgedMessages {
                consumer_id: 1,
                message_ids: vec![id],
                ..Default::default()
            })?;
        }
        Ok(())
    }
}
