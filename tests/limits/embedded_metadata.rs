//! The disk under a standalone is filled by others and emptied again; or the metadata file is taken away from it.

use anyhow::{Context as _, Result};
use magnetar_common::clock::{Clock as _, SystemClock};
use magnetar_tests::checker::check;
use magnetar_tests::disk::{self, Disk};
use magnetar_tests::network::Place;
use magnetar_tests::process::Standalone;
use magnetar_tests::publisher::Publisher;
use magnetar_tests::{http, wait};
use std::sync::Arc;
use std::time::Duration;

/// Promised to users, from the moment there is space again.
const BACK: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_secs(60);

/// `MAGNETAR_FULL_DISKS=5` fills the disk so many times.
fn rounds() -> u32 {
    let told = std::env::var("MAGNETAR_FULL_DISKS").ok();
    told.map_or(2, |text| text.parse().expect("MAGNETAR_FULL_DISKS is a number"))
}

#[test]
fn a_standalone_makes_topics_again_soon_after_its_disk_was_full() -> Result<()> {
    match disk::enter()? {
        Place::Done => Ok(()),
        Place::None(reason) => {
            println!("SKIPPED limits/embedded_metadata: {reason}");
            Ok(())
        }
        Place::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(full_again_and_again()),
    }
}

async fn full_again_and_again() -> Result<()> {
    let home = tempfile::tempdir()?;
    let disk = Disk::mount(&home.path().join("disk"), 512, 5000)?;
    let standalone = Standalone::start(&disk.root().join("data"))?;
    let retention = serde_json::json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
    let namespace = format!("{}/admin/v2/namespaces/public/default/retention", standalone.http_url());
    http::post(&namespace, Some(&retention))?;
    let mut made = Vec::new();
    let mut make = |limit: Duration, wanted: bool| {
        wait::until(if wanted { "a new topic" } else { "no space for a topic" }, limit, || {
            // What the bookies free meanwhile is taken, too.
            if !wanted {
                disk.fill().ok()?;
            }
            let name = format!("topic-{}", made.len());
            let url = format!("{}/admin/v2/persistent/public/default/{name}", standalone.http_url());
            let done = http::put(&url, None).is_ok_and(|answer| answer.status < 300 || answer.status == 409);
            if done {
                made.push(name);
            }
            (done == wanted).then_some(())
        });
    };
    let topic = "persistent://public/default/open";
    let clock = Arc::new(SystemClock::default());
    let publisher = Publisher::start(clock.clone(), vec![standalone.broker_address()], topic.into(), 100);
    for round in 0..rounds() {
        let before = publisher.receipts();
        wait::until("messages are taken", BACK, || (publisher.receipts() > before + 20).then_some(()));
        make(SOON, true);
        make(SOON, false);
        disk.empty()?;
        let from = clock.now();
        make(BACK, true);
        let before = publisher.receipts();
        wait::until("messages are taken", BACK, || (publisher.receipts() > before).then_some(()));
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
