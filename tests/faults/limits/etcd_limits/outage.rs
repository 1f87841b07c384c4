//! Tests a partition of one of three etcd members, followed by an outage of all three. Open topics must keep
//! working, and afterwards all brokers must agree on the cluster state.
//!
//! `MAGNETAR_OUTAGE_S=600 MAGNETAR_OUTAGE_TOPICS=5000` tests the documented guarantee. The default is a short
//! sample.

use super::STEP_TIMEOUT;
use anyhow::{Context as _, Result, ensure};
use magnetar_common::clock::{Clock as _, SystemClock};
use magnetar_tests::checker::check;
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::etcd::program_or_skip;
use magnetar_tests::network::{self, NamespaceStatus, Network};
use magnetar_tests::publisher::Publisher;
use magnetar_tests::{env_number, http, wait};
use std::sync::Arc;
use std::time::Duration;

/// One in this many topics has a producer that publishes continuously.
const QUIET_TOPICS: usize = 25;

#[test]
fn open_topics_go_on_without_etcd_and_all_brokers_agree_after_it() -> Result<()> {
    match network::enter()? {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => {
            println!("SKIPPED limits/outage: {reason}");
            Ok(())
        }
        NamespaceStatus::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(outages()),
    }
}

/// Returns a broker's view of the cluster: brokers, leader, namespace policies, topics and a sample of
/// owners.
fn cluster_view(cluster: &Cluster, broker: usize, topics: usize) -> Option<Vec<String>> {
    let http = &cluster.brokers[broker].http;
    let fetch = |path: &str| {
        let response = http::get(&format!("{http}{path}")).ok()?;
        (response.status == 200).then_some(response.body)
    };
    let mut all = vec![
        fetch("/admin/v2/brokers")?,
        fetch("/admin/v2/brokers/leaderBroker")?,
        fetch("/admin/v2/namespaces/public/default")?,
    ];
    let listed = fetch("/admin/v2/persistent/public/default")?;
    let mut listed: Vec<String> = serde_json::from_str(&listed).ok()?;
    listed.sort_unstable();
    all.extend(listed);
    for topic in (0..topics).step_by(topics.div_ceil(10)) {
        let response = fetch(&format!("/lookup/v2/topic/persistent/public/default/topic-{topic}"))?;
        let found: serde_json::Value = serde_json::from_str(&response).ok()?;
        all.push(found["brokerUrl"].to_string());
    }
    Some(all)
}

async fn outages() -> Result<()> {
    let Some(program) = program_or_skip("limits/outage") else {
        return Ok(());
    };
    let topics: usize = env_number("MAGNETAR_OUTAGE_TOPICS", 50);
    let length = Duration::from_secs(env_number("MAGNETAR_OUTAGE_S", 8));
    let network = Network::new(3)?;
    let layout = Layout { etcd: network.sites.clone(), ..Layout::local(2) };
    let mut cluster = Cluster::start(program, &layout)?;
    let clock = Arc::new(SystemClock::default());
    let brokers = cluster.brokers.iter().map(|broker| broker.http.clone()).collect::<Vec<_>>();
    let mut publishers = Vec::new();
    for number in 0..topics {
        let name = format!("persistent/public/default/topic-{number}");
        wait::until("a topic", STEP_TIMEOUT, || {
            let response = http::put(&format!("{}/admin/v2/{name}", brokers[0]), None).ok()?;
            let response = match response.location {
                Some(elsewhere) => http::put(&elsewhere, None).ok()?,
                None => response,
            };
            (response.status < 300 || response.status == 409).then_some(())
        });
        if number % QUIET_TOPICS == 0 {
            let topic = format!("persistent://public/default/topic-{number}");
            publishers.push(Publisher::start(clock.clone(), cluster.addresses(), topic, 10));
        }
    }
    let all_publish = |what: &str| {
        let before: Vec<usize> = publishers.iter().map(Publisher::receipts).collect();
        wait::until(what, STEP_TIMEOUT, || {
            let mut pairs = publishers.iter().zip(&before);
            pairs.all(|(publisher, before)| publisher.receipts() > before + 10).then_some(())
        });
    };
    let agree = |cluster: &Cluster, what: &str| {
        let from = clock.now();
        // Every broker must see this policy change.
        let policy = serde_json::json!(u64::try_from(from.as_millis()).unwrap_or(1) % 100_000 + 1);
        let url = format!("{}/admin/v2/namespaces/public/default/messageTTL", brokers[0]);
        wait::until("a changed policy", STEP_TIMEOUT, || {
            http::post(&url, Some(&policy)).is_ok_and(|response| response.status < 300).then_some(())
        });
        wait::until("both brokers report the same cluster state", STEP_TIMEOUT, || {
            let first = cluster_view(cluster, 0, topics)?;
            (cluster_view(cluster, 1, topics)? == first && first[2].contains(&policy.to_string()))
                .then_some(())
        });
        println!("limits/outage: {what}: the brokers agree after {:?}", clock.now() - from);
    };
    all_publish("messages before");
    agree(&cluster, "before");

    let began = clock.now();
    let leader = wait::until("a leader", STEP_TIMEOUT, || cluster.etcd.leader());
    let alone = (leader + 1) % 3;
    for other in (0..3).filter(|other| *other != alone) {
        network.cut(alone, other)?;
        network.cut(other, alone)?;
    }
    while clock.now() < began + length {
        all_publish("messages while a member is cut off");
    }
    agree(&cluster, "a member cut off");
    (0..3).try_for_each(|member| network.heal(member))?;
    agree(&cluster, "the member back");

    let gone = clock.now();
    cluster.etcd.kill()?;
    while clock.now() < gone + length {
        all_publish("messages without etcd");
    }
    cluster.etcd.restart()?;
    let back = clock.now();
    agree(&cluster, "etcd back");
    all_publish("messages after");

    let mut longest = Duration::ZERO;
    let mut logs = Vec::new();
    for publisher in publishers {
        let topic = publisher.topic.clone();
        let log = publisher.finish().await?;
        let error = log.errors.iter().find(|(at, _)| *at >= began && *at < back);
        ensure!(error.is_none(), "{topic}: {error:?} during the etcd faults");
        longest = longest.max(log.longest_gap(began, back));
        logs.push((topic, log));
    }
    println!("limits/outage: {topics} topics, twice {length:?}, longest time without a receipt {longest:?}");
    let address = cluster.brokers.first().context("a broker")?.address.clone();
    for (topic, log) in logs {
        check(&address, &topic, &log).await?;
    }
    Ok(())
}
