//! Kills one bookie after another with SIGKILL while a ledger is being written.

use super::load::{self, Load, compare, options};
use super::{Cluster, seconds};
use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tests::role::Role;
use magnetar_tests::sample_or_full;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

const BOOKIES: usize = 4;
/// A load of about 60 MB/s on the disk that the bookies share. With five processes and a restart every 5 s it
/// uses half of two cores. At twice the rate, the gaps would measure CPU contention.
const LOAD: Load = Load { window: 4096, per_second: Some(10_000) };
/// The load of the default run.
const LIGHT_LOAD: Load = Load { per_second: Some(1_000), ..LOAD };
/// Interval between two kills.
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a killed bookie stays down.
const DOWNTIME: Duration = Duration::from_secs(2);
const SAMPLE_SECONDS: u64 = 15;
/// Upper bound for the p99 of the acknowledgement gaps in a full run on an idle machine. The short sample
/// only prints the value.
const GAP_MS_MAX: u64 = 200;

/// Kills and restarts the bookies in turn for `span`. Returns the bookies, all running, and the number of
/// kills.
async fn kill_one_after_the_other(mut bookies: Vec<Role>, span: Duration) -> Result<(Vec<Role>, usize)> {
    let clock = SystemClock::default();
    let mut kills = 0;
    for restart_at in (1..).map(|number| KILL_INTERVAL * number).take_while(|at| *at <= span) {
        clock.sleep((restart_at - DOWNTIME).saturating_sub(clock.now())).await;
        let victim = &mut bookies[kills % BOOKIES];
        tokio::task::block_in_place(|| victim.kill())?;
        kills += 1;
        clock.sleep(restart_at.saturating_sub(clock.now())).await;
        tokio::task::block_in_place(|| victim.restart())?;
    }
    Ok((bookies, kills))
}

/// MAGNETAR_CHAOS_KILL_SECONDS=300 selects the full run, which also asserts the gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_loses_nothing_while_one_bookie_after_the_other_is_killed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let span = seconds("MAGNETAR_CHAOS_KILL_SECONDS", SAMPLE_SECONDS);
    let Some(mut cluster) = Cluster::start(dir.path(), BOOKIES, "kills")? else { return Ok(()) };
    let client = cluster.client().await?;
    let mut writer = client.create(options()).await?;
    let acknowledged = Arc::new(AtomicU64::new(0));
    // The kills run in their own task, because starting a bookie blocks and the writer must continue.
    let killing = tokio::spawn(kill_one_after_the_other(std::mem::take(&mut cluster.bookies), span));
    let is_long = span > Duration::from_secs(SAMPLE_SECONDS);
    let load = if is_long { LOAD } else { sample_or_full(LIGHT_LOAD, LOAD) };
    let stats = load::write(&mut writer, load, span, KILL_INTERVAL, &acknowledged).await?;
    let killed;
    (cluster.bookies, killed) = killing.await??;
    let segments = client.metadata(writer.id()).await?.segments.len();
    println!(
        "chaos ledger: {killed} kills in {} s, {segments} segments, {} entries acknowledged ({}/s); longest gap of each 5 s: \
         p50 {} ms, p99 {} ms; latency p50 {} ms, p99 {} ms, p99.9 {} ms",
        span.as_secs(),
        stats.acknowledged,
        stats.acknowledged / span.as_secs().max(1),
        stats.gaps_ms.value_at_quantile(0.5),
        stats.gaps_ms.value_at_quantile(0.99),
        stats.latency_ms.value_at_quantile(0.5),
        stats.latency_ms.value_at_quantile(0.99),
        stats.latency_ms.value_at_quantile(0.999),
    );
    for (at, gap) in &stats.long_gaps {
        println!(
            "chaos ledger: {:.1} s after the start: no acknowledgement for {} ms",
            at.as_secs_f64(),
            gap.as_millis()
        );
    }
    compare(&writer.reader(), stats.acknowledged).await?;
    let other = cluster.client().await?;
    load::recover_and_compare(&other, writer, stats.acknowledged).await?;
    ensure!(killed > 0 && stats.acknowledged > 0, "no bookie was killed, or no entry was acknowledged");
    ensure!(segments > 1, "no bookie was replaced");
    if is_long {
        let p99 = stats.gaps_ms.value_at_quantile(0.99);
        ensure!(p99 <= GAP_MS_MAX, "the gaps' p99 is {p99} ms, more than {GAP_MS_MAX} ms");
    }
    Ok(())
}
