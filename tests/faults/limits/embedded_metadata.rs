//! Tests a standalone whose disk another process fills and empties again.

use anyhow::{Context as _, Result};
use magnetar_common::clock::{Clock as _, SystemClock};
use magnetar_tests::checker::check;
use magnetar_tests::disk::{self, Disk};
use magnetar_tests::network::NamespaceStatus;
use magnetar_tests::process::Standalone;
use magnetar_tests::publisher::Publisher;
use magnetar_tests::{http, wait};
use std::sync::Arc;
use std::time::Duration;

/// Documented maximum time to resume after disk space is available again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_standalone_makes_topics_again_soon_after_its_disk_was_full() -> Result<()> {
    match disk::enter()? {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => {
            println!("SKIPPED limits/embedded_metadata: {reason}");
            Ok(())
        }
        NamespaceStatus::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(fill_repeatedly()),
    }
}

async fn fill_repeatedly() -> Result<()> {
    let home = tempfile::tempdir()?;
    let disk = Disk::mount(&home.path().join("disk"), 512, 5000)?;
    let standalone = Standalone::start(&disk.root().join("data"))?;
    let retention = serde_json::json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
    let namespace = format!("{}/admin/v2/namespaces/public/default/retention", standalone.http_url());
    http::post(&namespace, Some(&retention))?;
    let mut made = Vec::new();
    let mut make = |limit: Duration, wanted: bool| {
        wait::until(if wanted { "a new topic" } else { "no space for a topic" }, limit, || {
            // The disk is filled again on each attempt, because the bookies free space meanwhile.
            if !wanted {
                disk.fill().ok()?;
            }
            let name = format!("topic-{}", made.len());
            let url = format!("{}/admin/v2/persistent/public/default/{name}", standalone.http_url());
            let done =
                http::put(&url, None).is_ok_and(|response| response.status < 300 || response.status == 409);
            if done {
                made.push(name);
            }
            (done == wanted).then_some(())
        });
    };
    let topic = "persistent://public/default/open";
    let clock = Arc::new(SystemClock::default());
    let publisher = Publisher::start(clock.clone(), vec![standalone.broker_address()], topic.into(), 100);
    for round in 0..disk::fill_rounds() {
        let before = publisher.receipts();
        wait::until("messages are accepted", RECOVERY_TIMEOUT, || {
            (publisher.receipts() > before + 20).then_some(())
        });
        make(STEP_TIMEOUT, true);
        make(STEP_TIMEOUT, false);
        disk.empty()?;
        let from = clock.now();
        make(RECOVERY_TIMEOUT, true);
        let before = publisher.receipts();
        wait::until("messages are accepted", RECOVERY_TIMEOUT, || {
            (publisher.receipts() > before).then_some(())
        });
        let to = clock.now();
        println!("limits/embedded_metadata: round {round}: back after {:?}", to - from);
    }
    let listed =
        http::get(&format!("{}/admin/v2/persistent/public/default", standalone.http_url()))?.json()?;
    let listed = listed.as_array().context("a list")?;
    for name in made {
        let name = serde_json::json!(format!("persistent://public/default/{name}"));
        assert!(listed.contains(&name), "{name} is gone");
    }
    let log = publisher.finish().await?;
    check(&standalone.broker_address(), topic, &log).await?;
    Ok(())
}
