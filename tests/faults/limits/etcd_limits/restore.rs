//! Tests an etcd that is restored from a backup while its clients keep running, which makes its revision go
//! backwards.

use super::{etcd, event_text, store};
use anyhow::Result;
use magnetar_common::metadata::{Expect, SharedMetadata};
use magnetar_common::{Environment, restore_mode};
use magnetar_tests::etcd::copy_data;
use magnetar_tests::wait::within_timeout;
use std::sync::Arc;
use std::time::Duration;

#[tokio::test]
async fn a_restore_of_etcd_makes_running_clients_resync_lose_their_leases_and_begin_the_restore_mode()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("etcd");
    let backup = dir.path().join("backup");
    // This `--data-dir` overrides the default one, because etcd uses the last occurrence of a flag.
    let flags = [format!("--data-dir={}", data.display())];
    let Some(mut etcd) = etcd("restore", &flags)? else { return Ok(()) };
    let store: SharedMetadata = Arc::new(store(&etcd.url()).await?);
    let clock = Environment::system().clock;
    let lease = store.grant_lease(Duration::from_secs(60)).await?;
    store.put("/w/kept", "1".into(), Expect::Missing).await?;
    etcd.kill()?;
    copy_data(&data, &backup)?;
    etcd.restart()?;
    // A read comes first, because only reads are retried after the connection has broken.
    assert!(store.get("/w/kept").await?.is_some());
    // This key is written after the backup, with a lease that the backup contains.
    store.put_ephemeral("/e/a", "1".into(), Expect::Missing, lease.id()).await?;
    let mut watch = store.watch("/w/");
    let mut quiet = store.watch("/quiet/");
    for number in 0..50 {
        store.put("/w/lost", "1".into(), Expect::Any).await?;
        assert_eq!(event_text(within_timeout("an event", watch.next()).await), "/w/lost", "{number}");
    }
    assert_eq!(restore_mode::read(&store, &clock).await, Ok(None), "a restart of etcd is no restore");
    etcd.kill()?;
    std::fs::remove_dir_all(&data)?;
    copy_data(&backup, &data)?;
    etcd.restart()?;
    assert_eq!(event_text(within_timeout("an event", watch.next()).await), "resync");
    assert_eq!(event_text(within_timeout("an event", quiet.next()).await), "resync");
    assert_eq!(store.get("/w/lost").await, Ok(None));
    store.put("/w/new", "1".into(), Expect::Missing).await?;
    assert_eq!(event_text(within_timeout("an event", watch.next()).await), "/w/new");
    within_timeout("the end of a lease whose keys are gone", lease.lost()).await;
    assert!(restore_mode::read(&store, &clock).await?.is_some());
    restore_mode::end(&store).await?;
    assert_eq!(restore_mode::read(&store, &clock).await, Ok(None), "one restore begins the mode only once");
    Ok(())
}
