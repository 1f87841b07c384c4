//! Tests Magnetar's re-replication on Apache bookies with DbLedgerStorage, as Pulsar runs them. These bookies
//! never respond to a request to list a ledger's entries.

use super::{Cluster, STEP_TIMEOUT, append, brokers, compare, options};
use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_ledger::replication::{AutoRecovery, Settings, drain, status};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_tests::etcd::Etcd;
use std::time::Duration;

const SETTINGS: &str = "ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage\n\
    dbStorage_writeCacheMaxSizeMb=16\ndbStorage_readAheadCacheMaxSizeMb=16\n";

/// Guards against re-replication retrying each ledger forever without copying it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_is_drained_onto_apache_bookies_that_cannot_list_entries() -> Result<()> {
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
    let recovery = AutoRecovery::start(cluster.client().await?, me, settings).await?;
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
    let record = tokio::time::timeout(STEP_TIMEOUT * 2, copied).await??;
    recovery.stop().await;
    ensure!(record.last_segment().1[1] == before[1], "{record:?}");
    // With both original bookies killed, the replacement must have every entry.
    for bookie in &mut cluster.bookies {
        if before.iter().any(|id| id.as_str() == bookie.id) {
            bookie.kill()?;
        }
    }
    compare(&cluster.client().await?.open(id, super::entries::PASSWORD).await?, 50).await?;
    println!("RAN interop bookkeeper/copies: re-replication works on bookies that cannot list entries");
    Ok(())
}
