//! Tests a cluster of processes with brokers that crash, shut down or pause past their lease, with bundles
//! that move, and with etcd outages.
//!
//! Each test prints the distribution of the publish gap, which is each topic's longest time without a receipt
//! around an event. `MAGNETAR_CHAOS_ROUNDS` sets the number of rounds and `MAGNETAR_CHAOS_TOPICS` the number
//! of topics. The defaults are small enough for CI.

mod bookies;
mod dead_letters;
mod etcd_outage;
mod failover;
mod moves;
mod partitions;
mod zombie;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tests::checker::{Verdict, check};
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::etcd::program_or_skip;
use magnetar_tests::publisher::Publisher;
use magnetar_tests::{env_number, sample_or_full};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// Lock that lets only one cluster run at a time, because clusters would compete for the CPU.
static CLUSTER_LOCK: Mutex<()> = Mutex::const_new(());

/// Total messages per second over all topics.
const RATE: u32 = 2_000;
/// Maximum messages per second of one topic, in the default run and in a full one.
const TOPIC_RATE_SAMPLE: u32 = 25;
const TOPIC_RATE_FULL: u32 = 100;

/// A cluster under load, with its producers and the recorded publish gaps.
struct Run {
    cluster: Cluster,
    clock: Arc<SystemClock>,
    publishers: Vec<Publisher>,
    gaps: Histogram<u64>,
    name: &'static str,
    _turn: MutexGuard<'static, ()>,
}

fn rounds(for_ci: usize) -> usize {
    env_number("MAGNETAR_CHAOS_ROUNDS", for_ci)
}

impl Run {
    /// Starts a run with two brokers on loopback. Prints the reason and returns `None` if etcd is
    /// unavailable.
    async fn start(name: &'static str, topics_for_ci: usize) -> Result<Option<Self>> {
        Self::start_as(name, &Layout::local(2), topics_for_ci).await
    }

    async fn start_as(name: &'static str, layout: &Layout, topics_for_ci: usize) -> Result<Option<Self>> {
        let turn = CLUSTER_LOCK.lock().await;
        let Some(etcd) = program_or_skip(&format!("chaos/{name}")) else {
            return Ok(None);
        };
        let cluster = Cluster::start(etcd, layout)?;
        let clock = Arc::new(SystemClock::default());
        let topics = env_number("MAGNETAR_CHAOS_TOPICS", topics_for_ci);
        let rate =
            (RATE / u32::try_from(topics)?).clamp(1, sample_or_full(TOPIC_RATE_SAMPLE, TOPIC_RATE_FULL));
        let publisher = |number| {
            let topic = format!("persistent://public/default/{name}-{number}");
            Publisher::start(clock.clone(), cluster.addresses(), topic, rate)
        };
        let publishers = (0..topics).map(publisher).collect();
        let gaps = Histogram::new(3)?;
        let run = Self { cluster, clock, publishers, gaps, name, _turn: turn };
        run.wait_for_receipts(20).await;
        Ok(Some(run))
    }

    fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Waits until every producer has received `more` additional receipts.
    async fn wait_for_receipts(&self, more: usize) {
        let before: Vec<usize> = self.publishers.iter().map(Publisher::receipts).collect();
        let end = self.now() + Duration::from_secs(60);
        let behind = || {
            let mut behind = self.publishers.iter().zip(&before);
            behind
                .find(|(publisher, before)| publisher.receipts() < **before + more)
                .map(|(publisher, _)| publisher)
        };
        while let Some(publisher) = behind() {
            assert!(
                self.now() < end,
                "{} makes no progress: {:?}",
                publisher.topic,
                publisher.log().errors.iter().rev().take(3).collect::<Vec<_>>()
            );
            self.clock.sleep(Duration::from_millis(20)).await;
        }
    }

    /// Records the publish gap of each producer that had an error since `from`. Returns the number of such
    /// producers.
    fn record_gaps(&mut self, from: Duration) -> Result<usize> {
        let now = self.now();
        let mut disturbed = 0;
        for publisher in &self.publishers {
            let log = publisher.log();
            if log.errors.iter().any(|(at, _)| *at >= from) {
                disturbed += 1;
                self.gaps.record(u64::try_from(log.longest_gap(from, now).as_millis())?)?;
            }
        }
        Ok(disturbed)
    }

    /// Stops the producers, verifies all topics and prints the result. Returns the p50 and p99 of the publish
    /// gap in ms.
    async fn finish(self) -> Result<(u64, u64)> {
        let address = self.cluster.brokers.first().context("a broker")?.address.clone();
        let mut total = Verdict::default();
        for publisher in self.publishers {
            let topic = publisher.topic.clone();
            let log = publisher.finish().await?;
            let verdict = check(&address, &topic, &log).await?;
            total.acknowledged += verdict.acknowledged;
            total.read += verdict.read;
            total.repeated += verdict.repeated;
        }
        let p50 = self.gaps.value_at_quantile(0.5);
        let p99 = self.gaps.value_at_quantile(0.99);
        println!(
            "chaos/{}: gap p50 {p50} ms, p99 {p99} ms, max {} ms over {} topic moves; {} acknowledged, {} \
             read back, {} duplicates, 0 lost, 0 reordered",
            self.name,
            self.gaps.max(),
            self.gaps.len(),
            total.acknowledged,
            total.read,
            total.repeated,
        );
        Ok((p50, p99))
    }
}
