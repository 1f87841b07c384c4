//! Tests that a fourth bookie replaces one that loses its disks under load.

use super::Run;
use anyhow::{Context, Result, ensure};
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, SharedMetadata};
use magnetar_ledger::replication::status;
use magnetar_tests::cluster::Layout;
use magnetar_tests::site::Site;
use std::sync::Arc;
use std::time::Duration;

/// Bookie flags that start re-replication soon after a bookie is lost.
const FAST_RECOVERY_FLAGS: &[&str] =
    &["--session-timeout", "2", "--lost-bookie-delay", "1", "--open-ledger-grace", "1"];

/// Timeout for re-replicating the test's data on a busy machine.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_bookie_is_re_replicated_under_load() -> Result<()> {
    let layout = Layout { bookie_flags: FAST_RECOVERY_FLAGS, ..Layout::local(2) };
    let Some(mut run) = Run::start_as("bookie-wiped", &layout, 20).await? else { return Ok(()) };
    let config = EtcdConfig::parse(&run.cluster.etcd.url())?;
    let clock = Arc::new(SystemClock::default());
    let metadata: SharedMetadata = Arc::new(EtcdStore::connect(&config, clock).await?);
    let lost = run.cluster.bookies[0].ready_field("id").context("an id")?.to_owned();

    let from = run.now();
    run.cluster.bookies[0].kill()?;
    std::fs::remove_dir_all(run.cluster.bookie_dir(0))?;
    // Publishing continues on two of three bookies, so every message still has two replicas.
    run.wait_for_receipts(50).await;
    run.cluster.add_bookie(&Site::local())?;
    let added = run.now();
    let naming = || ledgers_naming(&metadata, &lost);
    while naming().await? > 0 || !status(&metadata).await?.marked.is_empty() {
        ensure!(
            run.now() < added + REPLICATION_TIMEOUT,
            "{} ledgers still name {lost}; {:?}",
            naming().await?,
            status(&metadata).await?.marked
        );
        run.wait_for_receipts(5).await;
    }
    let copied = run.now() - added;
    run.wait_for_receipts(50).await;
    run.record_gaps(from)?;
    let longest = run.publishers.iter().map(|publisher| publisher.log().longest_gap(from, run.now())).max();
    println!(
        "chaos/bookie-wiped: re-replication finished {copied:?} after the fourth bookie started; longest \
         time without a receipt {longest:?}"
    );
    // A second bookie is killed. The entries that it shared with the first are on the new bookie. Publishing
    // continues on two bookies, because re-replication does not fence an open ledger while there is no third
    // bookie for the topic's next ledger.
    run.cluster.bookies[1].kill()?;
    run.wait_for_receipts(50).await;
    run.finish().await.map(drop)
}

/// Returns the number of ledgers that have `bookie` in an ensemble.
async fn ledgers_naming(metadata: &SharedMetadata, bookie: &str) -> Result<usize> {
    let mut count = 0;
    let mut after: Option<String> = None;
    loop {
        let page = metadata.scan("/ledgers/", after.as_deref(), 1_000).await?;
        let Some((last, _)) = page.last() else { return Ok(count) };
        after = Some(last.clone());
        // A byte search works because ledger metadata is text, or protobuf that contains bookie ids verbatim.
        let names = |value: &[u8]| value.windows(bookie.len()).any(|window| window == bookie.as_bytes());
        count += page.iter().filter(|(key, value)| key.contains("/L") && names(&value.bytes)).count();
    }
}
