//! Implements `bench cluster`, which measures the load time, failover time and cost of many topics on two
//! brokers.
//!
//! Brokers, bookies and etcd are separate processes. The clients run in this process.

mod clients;

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tests::cluster::{Cluster, Layout};
use std::time::Duration;

use self::clients::Clients;
use magnetar_tests::usage;

const USAGE: &str = "usage: bench cluster [--topics N] [--clients N]
  --topics     total number of topics on both brokers (default 10000)
  --clients    number of clients, each of which opens one topic at a time (default 512)
Needs etcd in PATH or in MAGNETAR_ETCD. Set MAGNETAR_BIN to use another magnetar binary.";

const TOPICS: usize = 10_000;
const CLIENTS: usize = 512;

/// Timeout for all idle topics to be unloaded.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs `bench cluster` with these arguments.
pub(super) fn run(arguments: &[String]) -> Result<()> {
    let mut topics = TOPICS;
    let mut clients = CLIENTS;
    for pair in arguments.chunks(2) {
        match (pair[0].as_str(), pair.get(1).and_then(|count| count.parse().ok())) {
            ("--topics", Some(count @ 1..)) => topics = count,
            ("--clients", Some(count @ 1..)) => clients = count,
            _ => bail!("{USAGE}"),
        }
    }
    let program = magnetar_tests::etcd::program().map_err(anyhow::Error::msg)?;
    let mut cluster =
        Cluster::start(program, &Layout { broker_flags: &["--idle-topics", "20s"], ..Layout::local(2) })?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(measure(&mut cluster, topics, clients))
}

async fn measure(cluster: &mut Cluster, topics: usize, clients: usize) -> Result<()> {
    let clock = SystemClock::default();
    println!("| {topics} topics, 2 brokers, 3 bookies, 1 etcd | |\n|---|---|");
    let empty = Sample::of(cluster)?;
    println!("| resident memory of a broker without topics | {:.0} MB |", empty.rss_mb / 2.0);
    let per_topic = |mb: f64| mb * 1e3 / topics as f64;

    let mut clients = Clients::new(cluster.addresses(), topics, clients);
    let began = clock.now();
    clients.open_all().await.context("create the topics")?;
    let created = Sample::of(cluster)?;
    println!("| create, each with a producer and a message | {:.1} s |", (clock.now() - began).as_secs_f64());
    println!(
        "| etcd requests per topic for that | {:.1} |",
        (created.requests - empty.requests) / topics as f64
    );
    println!("| etcd's database | {:.1} MB |", created.db_mb);
    println!("| memory of an active topic | {:.1} kB |", per_topic(created.rss_mb - empty.rss_mb));

    clients.leave();
    let began = clock.now();
    while loaded(cluster)? > 0 {
        ensure!(clock.now() < began + UNLOAD_TIMEOUT, "{} topics are still in memory", loaded(cluster)?);
        clock.sleep(POLL_INTERVAL).await;
    }
    let idle = Sample::of(cluster)?;
    println!("| memory that an idle topic leaves behind | {:.1} kB |", per_topic(idle.rss_mb - empty.rss_mb));

    let began = clock.now();
    clients.open_all().await.context("open the topics again")?;
    let opened = Sample::of(cluster)?;
    println!(
        "| open again, each with a producer and a message | {:.1} s |",
        (clock.now() - began).as_secs_f64()
    );
    println!(
        "| etcd requests per topic for that | {:.1} |",
        (opened.requests - idle.requests) / topics as f64
    );
    // Memory that the idle topics left behind is reused here, unless it has leaked.
    println!("| memory of a reopened topic | {:.1} kB |", per_topic(opened.rss_mb - empty.rss_mb));

    let dying = cluster.brokers.remove(0);
    let orphans = clients.at(&dying.address);
    let began = clock.now();
    drop(dying);
    clients.set_addresses(cluster.addresses());
    clients.open(orphans.clone()).await.context("fail over")?;
    println!(
        "| SIGKILL of a broker: until each of its {} topics has acknowledged again | {:.1} s |",
        orphans.len(),
        (clock.now() - began).as_secs_f64()
    );
    Ok(())
}

fn loaded(cluster: &Cluster) -> Result<usize> {
    let mut loaded = 0;
    for broker in &cluster.brokers {
        let response = magnetar_tests::http::get(&format!("{}/metrics/", broker.http))?;
        let mut lines = response.body.lines().filter(|line| line.starts_with("pulsar_broker_topics_count"));
        let count = lines.next().and_then(|line| line.rsplit(' ').next());
        loaded += count.context("a count of topics")?.parse::<f64>()? as usize;
    }
    Ok(loaded)
}

/// A snapshot of the cluster's resource usage.
pub(super) struct Sample {
    /// Total resident memory of the brokers.
    pub(super) rss_mb: f64,
    pub(super) requests: f64,
    pub(super) db_mb: f64,
}

impl Sample {
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        let mut rss_mb = 0.0;
        for broker in &cluster.brokers {
            rss_mb += usage::rss_mb(broker.role.pid())?;
        }
        Ok(Self {
            rss_mb,
            requests: cluster.etcd.metric("grpc_server_started_total"),
            db_mb: cluster.etcd.metric("etcd_mvcc_db_total_size_in_bytes") / 1e6,
        })
    }
}
