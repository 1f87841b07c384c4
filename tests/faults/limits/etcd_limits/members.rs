//! Tests an etcd member that is partitioned from its two peers but still reachable by clients.

use super::{STEP_TIMEOUT, event_text, store};
use anyhow::{Context as _, Result};
use magnetar_common::metadata::{Expect, MetadataStore as _};
use magnetar_tests::etcd::{Etcd, program_or_skip};
use magnetar_tests::network::{self, NamespaceStatus, Network};
use magnetar_tests::wait::{self, within_timeout};
use std::time::Duration;

/// Number of stores. Several are needed because each one chooses its initial member itself.
const STORES: usize = 6;

#[test]
fn a_store_switches_away_from_a_partitioned_member() -> Result<()> {
    match network::enter()? {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => {
            println!("SKIPPED limits/members: {reason}");
            Ok(())
        }
        NamespaceStatus::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(one_is_cut_off()),
    }
}

async fn one_is_cut_off() -> Result<()> {
    let Some(program) = program_or_skip("limits/members") else {
        return Ok(());
    };
    let network = Network::new(3)?;
    let etcd = Etcd::start_at(program, &network.sites, "http", &[])?;
    let mut stores = Vec::new();
    for number in 0..STORES {
        let store = store(&etcd.url()).await?;
        let lease = store.grant_lease(Duration::from_secs(15)).await?;
        store.put_ephemeral(&format!("/e/{number}"), "1".into(), Expect::Missing, lease.id()).await?;
        let watch = store.watch("/w/");
        stores.push((store, lease, watch));
    }
    let leader = wait::until("a leader", STEP_TIMEOUT, || etcd.leader());
    let alone = (leader + 1) % 3;
    for other in (0..3).filter(|other| *other != alone) {
        network.cut(alone, other)?;
        network.cut(other, alone)?;
    }
    // The 20 rounds last longer than a lease.
    for round in 0..20 {
        for (number, (store, _, _)) in stores.iter().enumerate() {
            let key = format!("/w/{number}/{round}");
            within_timeout("a write", async {
                while store.put(&key, "1".into(), Expect::Any).await.is_err() {}
            })
            .await;
        }
        wait::pause(Duration::from_secs(1));
    }
    for (number, (store, lease, watch)) in stores.iter_mut().enumerate() {
        let kept = store.get(&format!("/e/{number}")).await?.context("the key of a lease")?;
        assert_eq!(kept.lease, Some(lease.id()));
        let last = format!("/w/{}/19", STORES - 1);
        within_timeout("all changes", async { while event_text(watch.next().await) != last {} }).await;
    }
    Ok(())
}
