//! Our re-replication over Apache's bookies as Pulsar runs them, with DbLedgerStorage: those never answer the question what
//! they hold.

use super::{Cluster, PATIENCE, append, brokers, compare, options};
use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_ledger::replication::{AutoRecovery, Settings, drain, status};
use magnetar_proto::bookkeeper::BookieId;
use magnetar_tests::etcd::Etcd;
use std::time::Duration;

const SETTINGS: &str = "ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage\n\
    dbStorage_writeCacheMaxSizeMb=16\ndbStorage_readAheadCacheMaxSizeMb=16\n";

/// Each ledger was tried again and again, and never copied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_is_emptied_onto_apaches_bookies_that_keep_no_lists() -> Result<()> {
    let (java, program) = match brokers::programs() {
        Ok(programs) => programs,
        Err(reason) => {
            println!("SKIPPED interop bookkeeper/copies: {reason}");
            return Ok(());
        }
    };
    let scratch = tempfile::tempdir()?;
    let mut cluster = Cluster::start_with(java, Etcd::start(program)?, scratch.path(), SETTINGS).await?;
    let client = cluster.client().await?;
    let mut writer = client.create(options(2, 2)).await?;
    let id = writer.id();
    append(&mut writer, 0..50).await?;
    writer.close().await?;
    let before = client.metadata(id).await?.last_segment().1.to_vec();
    drain::request(&cluster.metadata, &before[0]).await?;
    let settings = Settings { integrity_interval: Duration::ZERO, ..Settings::default() };
    let me = BookieId::new("auditor")?;
    let recovery = AutoRecovery::start(cluster.client().await?, me, settings, Box::new(Vec::new)).await?;
    let clock = SystemClock::default();
    let copied = async {
        loop {
            let record = client.metadata(id).await?;
            let is_replaced = !record.last_segment().1.contains(&before[0]);
            if is_replaced && status(&cluster.metadata).await?.marked.is_empty() {
                return Ok::<_, anyhow::Error>(record);
            }
            clock.sleep(Duration::from_millis(100)).await;
        }
    };
    let record = tokio::time::timeout(PATIENCE * 2, copied).await??;
    recovery.stop().await;
    ensure!(record.last_segment().1[1] == before[1], "{record:?}");
    // The new one alone has everything.
    for bookie in &mut cluster.bookies {
        if before.iter().any(|id| id.as_str() == bookie.id) {
            bookie.kill()?;
        }
    }
    compare(&cluster.client().await?.open(id, super::entries::PASSWORD).await?, 50).await?;
    println!("RAN interop bookkeeper/copies: copies are made on bookies that keep no lists");
    Ok(())
}
