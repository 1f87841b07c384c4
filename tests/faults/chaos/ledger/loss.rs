//! Tests a ledger on a network that drops packets between all processes, including etcd.
//!
//! The test runs in its own network namespace, whose loopback interface drops packets at random.

use super::load::{self, Load, compare, options};
use super::{Cluster, seconds};
use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_ledger::Client;
use magnetar_proto_base::ids::LedgerId;
use magnetar_tests::network::{self, NamespaceStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const PERCENT: u32 = 30;
const SAMPLE_SECONDS: u64 = 12;
const LOAD: Load = Load { window: 50, per_second: None };
/// Interval over which progress is reported.
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of ledgers that may fail during the test. Each failure costs a few seconds.
const LEDGERS_MAX: usize = 5;
/// Maximum number of retries of an operation that fails because of packet loss.
const RETRIES_MAX: usize = 10;

/// MAGNETAR_CHAOS_LOSS_SECONDS=120 selects the full run.
#[test]
fn a_ledger_goes_on_and_loses_nothing_while_a_third_of_all_packets_is_lost() -> Result<()> {
    match network::enter()? {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => {
            println!("SKIPPED chaos ledger loss: {reason}");
            Ok(())
        }
        NamespaceStatus::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(lossy()),
    }
}

/// Writes ledgers one after another, as a topic does. With this much loss, two of three bookies can exceed
/// the writer's timeout, and without a spare bookie the ledger then fails.
async fn lossy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let span = seconds("MAGNETAR_CHAOS_LOSS_SECONDS", SAMPLE_SECONDS);
    let Some(cluster) = Cluster::start(dir.path(), 3, "loss")? else { return Ok(()) };
    let client = cluster.client().await?;
    let clock = SystemClock::default();
    let mut writer = client.create(options()).await?;
    network::lose_packets(PERCENT)?;
    let end = clock.now() + span;
    let mut ended = Vec::new();
    let stats = loop {
        let acknowledged = Arc::new(AtomicU64::new(0));
        let left = end.saturating_sub(clock.now()).max(Duration::from_secs(1));
        match load::write(&mut writer, LOAD, left, PERIOD, &acknowledged).await {
            Ok(stats) => break stats,
            Err(error) => println!("chaos ledger: {error}"),
        }
        ended.push((writer.id(), acknowledged.load(Ordering::Relaxed)));
        ensure!(ended.len() <= LEDGERS_MAX, "too many ledgers failed: {ended:?}");
        writer = retry(async || Ok(client.create(options()).await?)).await?;
    };
    println!(
        "chaos ledger: {PERCENT} % packet loss for {} s: {} entries acknowledged, per 10 s {:?}; latency \
         p50 {} ms, p99 {} ms; longest gap {} ms; failed ledgers and their entry counts: {ended:?}",
        span.as_secs(),
        stats.acknowledged,
        stats.per_period,
        stats.latency_ms.value_at_quantile(0.5),
        stats.latency_ms.value_at_quantile(0.99),
        stats.gaps_ms.max(),
    );
    retry(async || compare(&writer.reader(), stats.acknowledged).await).await?;
    for (ledger, count) in ended {
        recover_and_check(&client, ledger, count).await?;
    }
    Ok(())
}

/// Recovers the ledger and checks its first `count` entries.
async fn recover_and_check(client: &Client, ledger: LedgerId, count: u64) -> Result<()> {
    retry(async || compare(&client.recover(ledger, b"").await?, count).await).await
}

/// Retries an operation that can fail while bookies or the metadata store are unreachable.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut tries = 0;
    loop {
        match attempt().await {
            Err(_) if tries < RETRIES_MAX => tries += 1,
            result => return result,
        }
    }
}
