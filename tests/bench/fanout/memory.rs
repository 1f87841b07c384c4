//! Measures a broker's memory per producer, consumer, subscription and topic.

use anyhow::{Result, ensure};
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::raw::Connection;
use magnetar_tests::{http, usage};

const COUNT: u64 = 10_000;
/// Number of connections, which the producers and consumers share as they do in real clients.
const CONNECTIONS: u64 = 10;
const TOPIC: &str = "persistent://public/default/memory";
/// A separate topic for the subscriptions, because `COUNT` is the maximum that one topic may have.
const MANY_SUBSCRIPTIONS: &str = "persistent://public/default/memory-of-subscriptions";

pub(super) fn run() -> Result<()> {
    let program = magnetar_tests::etcd::program().map_err(anyhow::Error::msg)?;
    let cluster = Cluster::start(program, &Layout::local(1))?;
    let broker = &cluster.brokers[0];
    let rss = || usage::rss_mb(broker.role.pid());
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(Connection::connect(&broker.address)?);
    }
    let path = |topic: &str| format!("{}/admin/v2/{}", broker.http, topic.replace("://", "/"));
    let put = |path: &str| -> Result<()> {
        let response = http::put(path, None)?;
        ensure!(response.status < 300, "{response:?}");
        Ok(())
    };
    // Creating the topic through REST makes this broker its owner.
    put(&path(TOPIC))?;
    connections[0].create_producer(COUNT, TOPIC)?;
    connections[0].subscribe(COUNT, TOPIC, "first", SubType::Shared)?;

    println!("| resident memory for each of {COUNT} additional | KiB |\n|---|---|");
    let mut before = rss()?;
    let mut print = |what: &str| -> Result<()> {
        let now = rss()?;
        println!("| {what} | {:.1} |", (now - before) * 1e6 / 1024.0 / COUNT as f64);
        before = now;
        Ok(())
    };
    for number in 0..COUNT {
        connections[(number % CONNECTIONS) as usize].create_producer(number, TOPIC)?;
    }
    print("producer")?;
    for number in 0..COUNT {
        connections[(number % CONNECTIONS) as usize].subscribe(number, TOPIC, "s", SubType::Shared)?;
    }
    print("consumer")?;
    put(&path(MANY_SUBSCRIPTIONS))?;
    for number in 0..COUNT {
        put(&format!("{}/subscription/s{number}", path(MANY_SUBSCRIPTIONS)))?;
    }
    print("subscription")?;
    // The broker unloads a topic in the same way after a few minutes without use.
    for number in 0..COUNT {
        let topic = path(&format!("persistent://public/default/idle-{number}"));
        put(&topic)?;
        put(&format!("{topic}/unload"))?;
    }
    print("idle topic")?;
    for number in 0..COUNT {
        put(&path(&format!("persistent://public/default/unused-{number}")))?;
    }
    print("topic that is still loaded")?;
    println!();
    Ok(())
}
