//! Tests a full etcd database. Existing topics keep working, every process logs how to fix it, and everything
//! resumes after the fix.

use super::{STEP_TIMEOUT, etcd, raw, store};
use anyhow::{Context as _, Result};
use etcd_client::{AlarmAction, AlarmType, Client};
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{Expect, MetadataError, MetadataStore as _};
use magnetar_tests::checker::check;
use magnetar_tests::cluster::{Broker, start_bookie};
use magnetar_tests::publisher::Publisher;
use magnetar_tests::site::Site;
use magnetar_tests::wait::within_timeout;
use magnetar_tests::{http, wait};
use std::sync::Arc;
use std::time::Duration;

const QUOTA_BYTES: usize = 16 << 20;
/// Documented maximum time to resume after `alarm disarm`.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const STEPS: &str = "alarm disarm";

/// Overwrites one key until etcd rejects writes for lack of space.
async fn fill(raw: &mut Client) -> Result<()> {
    for _ in 0..QUOTA_BYTES {
        if let Err(error) = raw.put("/others", vec![b'x'; 1 << 20], None).await {
            anyhow::ensure!(error.to_string().contains("space exceeded"), "{error}");
            return Ok(());
        }
    }
    anyhow::bail!("etcd never ran out of space")
}

/// Performs the steps that the error message recommends: compact, defragment and disarm the alarm.
async fn repair(raw: &mut Client) -> Result<()> {
    let revision = raw.get("/others", None).await?.header().context("a header")?.revision();
    raw.compact(revision, Some(etcd_client::CompactionOptions::new().with_physical())).await?;
    raw.defragment().await?;
    for alarm in raw.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms() {
        let mut member = etcd_client::AlarmOptions::new();
        member.with_member(alarm.member_id());
        raw.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(member)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_full_etcd_still_reads_deletes_and_keeps_leases() -> Result<()> {
    let Some(etcd) = etcd("space", &[format!("--quota-backend-bytes={QUOTA_BYTES}")])? else { return Ok(()) };
    let store = store(&etcd.url()).await?;
    let mut raw = raw(&etcd).await?;
    let lease = store.grant_lease(Duration::from_secs(5)).await?;
    store.put_ephemeral("/e", "1".into(), Expect::Missing, lease.id()).await?;
    store.put("/a", "1".into(), Expect::Missing).await?;
    let space = store.space().await?.context("etcd has a quota")?;
    assert_eq!((space.quota_bytes, space.used_percent()), (QUOTA_BYTES as u64, 0));
    fill(&mut raw).await?;
    let refused = store.put("/b", "1".into(), Expect::Missing).await;
    assert!(matches!(&refused, Err(MetadataError::Unavailable(text)) if text.contains(STEPS)), "{refused:?}");
    store.delete("/a", Expect::Any).await?;
    assert_eq!(store.get("/a").await, Ok(None));
    // The wait is longer than the lease would last without renewal.
    let lost = tokio::time::timeout(Duration::from_secs(8), lease.lost()).await;
    assert!(lost.is_err() && store.get("/e").await?.is_some(), "the lease ended");
    repair(&mut raw).await?;
    store.put("/b", "1".into(), Expect::Missing).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_explains_how_to_fix_a_full_etcd_and_resumes_afterwards() -> Result<()> {
    let Some(etcd) = etcd("space", &[format!("--quota-backend-bytes={QUOTA_BYTES}")])? else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let mut raw = raw(&etcd).await?;
    let bookies =
        (0..3).map(|number| start_bookie(&Site::local(), &etcd, &dir.path().join(number.to_string()), &[]));
    let bookies = bookies.collect::<Result<Vec<_>>>()?;
    let broker = Broker::start(&Site::local(), &etcd, &[])?;
    let topic = |name: &str| format!("{}/admin/v2/persistent/public/default/{name}", broker.http);
    let retention = serde_json::json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
    http::post(&format!("{}/admin/v2/namespaces/public/default/retention", broker.http), Some(&retention))?;
    let addresses = vec![broker.address.clone()];
    let name = "persistent://public/default/open";
    let publisher = Publisher::start(Arc::new(SystemClock::default()), addresses, name.into(), 100);
    let publishes = || {
        let before = publisher.receipts();
        wait::until("messages are accepted", STEP_TIMEOUT, || {
            (publisher.receipts() > before + 50).then_some(())
        });
    };
    publishes();

    fill(&mut raw).await?;
    publishes();
    let refused = http::put(&topic("new"), None)?;
    // Once the broker has measured etcd, it refuses the topic before it tries a write.
    let is_write_refused = refused.status >= 500 && refused.body.contains(STEPS);
    assert!(is_write_refused || refused.body.contains("etcd is nearly full"), "{refused:?}");
    for role in bookies.iter().chain([&broker.role]) {
        wait::until("the log explains how to free space", STEP_TIMEOUT, || {
            role.log().iter().any(|line| line.contains(STEPS)).then_some(())
        });
    }
    publishes();

    within_timeout("the repair of etcd", repair(&mut raw)).await?;
    wait::until("a new topic", RECOVERY_TIMEOUT, || {
        http::put(&topic("new"), None).is_ok_and(|response| response.status < 300).then_some(())
    });
    publishes();
    let log = publisher.finish().await?;
    check(&broker.address, name, &log).await?;
    Ok(())
}
