//! Tests topic failover when the owning broker is killed or shuts down gracefully.

use super::{Run, rounds};
use anyhow::{Result, ensure};
use magnetar_tests::cluster::{Broker, Layout};
use magnetar_tests::http::put;
use magnetar_tests::wait::holds_within;
use std::time::Duration;

/// Timeout for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_of_a_killed_broker_fail_over_when_its_lease_expires() -> Result<()> {
    let Some(mut run) = Run::start("kill", 20).await? else { return Ok(()) };
    spread(&run)?;
    for round in 0..rounds(2) {
        let from = run.now();
        run.cluster.brokers[round % 2].role.kill()?;
        run.wait_for_receipts(20).await;
        let disturbed = run.record_gaps(from)?;
        ensure!(disturbed > 0, "round {round}: the broker that was killed served nothing");
        run.cluster.brokers[round % 2].role.restart()?;
        run.cluster.wait_for_brokers();
        spread(&run)?;
        run.wait_for_receipts(20).await;
    }
    run.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_of_a_stopped_broker_fail_over_at_once() -> Result<()> {
    let Some(mut run) = Run::start_as("leave", &layout_with_long_leases(), 20).await? else { return Ok(()) };
    for round in 0..rounds(2) {
        let from = run.now();
        let status = run.cluster.brokers[round % 2].role.terminate(STOP_TIMEOUT)?;
        ensure!(status.success(), "exit {status}");
        run.wait_for_receipts(20).await;
        run.record_gaps(from)?;
        run.cluster.brokers[round % 2].role.restart()?;
        run.cluster.wait_for_brokers();
        spread(&run)?;
        run.wait_for_receipts(20).await;
    }
    run.finish().await.map(drop)
}

/// If one broker has no bundles, moves half of the other's to it, as load balancing would.
fn spread(run: &Run) -> Result<()> {
    let brokers = &run.cluster.brokers;
    let (from, to) = match (brokers[0].bundles()?.len(), brokers[1].bundles()?.len()) {
        (_, 0) => (&brokers[0], &brokers[1]),
        (0, _) => (&brokers[1], &brokers[0]),
        _ => return Ok(()),
    };
    let bundles = from.bundles()?;
    bundles.iter().take(bundles.len() / 2).try_for_each(|bundle| unload(from, bundle, to))
}

/// Returns a layout of two brokers whose leases survive a busy machine. It suits tests that never wait for a
/// lease to expire.
pub(super) fn layout_with_long_leases() -> Layout {
    Layout { broker_flags: &["--lease", "15"], ..Layout::local(2) }
}

/// Moves a bundle (`tenant/namespace/range`) from one broker to another.
pub(super) fn unload(from: &Broker, bundle: &str, to: &Broker) -> Result<()> {
    let url = format!("{}/admin/v2/namespaces/{bundle}/unload?destinationBroker={}", from.http, to.id());
    let mut response = put(&url, None)?;
    // Status 412 or 503 means that an overloaded broker lost its lease. The request is retried while the
    // broker acquires a new one.
    holds_within(Duration::from_secs(60), || {
        if matches!(response.status, 412 | 503)
            && let Ok(again) = put(&url, None)
        {
            response = again;
        }
        !matches!(response.status, 412 | 503)
    });
    // Status 409 means that the destination was too busy to take the bundle in time, which leaves it unowned
    // until the next lookup. A redirect means that the bundle has already moved.
    ensure!(
        response.status < 400 || response.status == 409,
        "unload {bundle}: {} {}",
        response.status,
        response.body
    );
    Ok(())
}
