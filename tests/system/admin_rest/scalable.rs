//! Tests the administration of scalable topics with `magnetar admin`.

use anyhow::{Result, ensure};
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::http;
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::Connection;
use serde_json::{Value, json};

use super::cli::{admin, printed};

fn shown(process: &Standalone, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&printed(process, &format!("--output json {line}"))?)?)
}

#[test]
fn the_command_line_creates_changes_shows_and_deletes_and_all_outlives_a_kill() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut process = Standalone::start(dir.path())?;
    for line in [
        "namespaces set-retention public/default --size 1G --time 1d",
        "scalable-topics create a --segments 2 --property team=x",
        "scalable-topics create topic://public/default/b",
        "scalable-topics create-subscription a -s s",
        "scalable-topics split-segment a -s 0",
        "scalable-topics merge-segments a --segment-id-1 3 --segment-id-2 1",
        "scalable-topics rebucket-segment a -s 4 --bucket-count 2",
        "scalable-topics set-auto-scale-policy a --max-segments 8 --split-bytes-rate-in 1M --merge-window 1h",
    ] {
        printed(&process, line)?;
    }
    let segment = "segment://public/default/a/0000-3fff-2";
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.create_producer(1, segment)?;
    connection.publish(1, 0, b"hello")?;
    connection.expect_receipt()?;
    process.kill()?;
    process.restart()?;

    assert_eq!(
        shown(&process, "scalable-topics list public/default -p team=x")?,
        json!(["topic://public/default/a"])
    );
    assert_eq!(
        shown(&process, "topics list public/default")?,
        json!([]),
        "scalable topics are not listed for older clients"
    );
    let metadata = shown(&process, "scalable-topics get-metadata a")?;
    let last = json!({
        "segmentId": 5, "hashRange": {"start": 0x4000, "end": 0xffff}, "state": "ACTIVE", "parentIds": [4], "childIds": [],
        "createdAtEpoch": 3, "sealedAtEpoch": -1, "legacyTopicName": null, "entryBucketSplits": [0x8000],
    });
    assert_eq!(
        (&metadata["segments"]["5"], &metadata["autoScalePolicy"]["mergeWindowSeconds"]),
        (&last, &json!(3600))
    );
    let backlog = || {
        Ok::<_, anyhow::Error>(
            shown(&process, "scalable-topics stats a")?["subscriptions"]["s"]["msgBacklog"].take(),
        )
    };
    assert_eq!(backlog()?, 1);
    ensure!(printed(&process, &format!("topics why {segment} s"))?.contains("consumer"));
    ensure!(http::get(&format!("{}/console/topic?topic={segment}", process.http_url()))?.status == 200);
    let browsed = format!("{}/admin/v2/segment/public/default/a%2F0000-3fff-2/messages", process.http_url());
    ensure!(http::get(&browsed)?.body.contains("hello"));
    printed(&process, "namespaces clear-backlog public/default")?;
    assert_eq!(backlog()?, 0);
    printed(&process, "scalable-topics seek a -s s --time 99y")?;
    assert_eq!(
        shown(&process, &format!("scalable-topics segment-stats {segment}"))?["subscriptions"]["s"]["msgBacklog"],
        1
    );
    printed(&process, "scalable-topics delete-subscription a -s s")?;
    assert_eq!(shown(&process, "scalable-topics stats a")?["subscriptions"], json!({}));

    printed(&process, "scalable-topics delete a")?;
    printed(&process, "scalable-topics create a")?;
    assert_eq!(shown(&process, "scalable-topics get-metadata a")?["autoScalePolicy"], Value::Null);
    printed(&process, "namespaces delete public/default --force")?;
    printed(&process, "namespaces create public/default")?;
    assert_eq!(shown(&process, "scalable-topics list public/default")?, json!([]));
    Ok(())
}

#[test]
fn invalid_operations_are_rejected_with_advice() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    for line in [
        "scalable-topics create orders",
        "topics create plain",
        "namespaces set-max-topics-per-namespace public/default -c 3",
    ] {
        printed(&process, line)?;
    }
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.subscribe(1, "segment://public/default/orders/0000-ffff-0", "s", SubType::Exclusive)?;
    for (line, expected) in [
        ("scalable-topics create orders", "already exists"),
        ("scalable-topics create plain", "already exists"),
        ("scalable-topics create t --segments 0", "1 to 1024 segments"),
        ("scalable-topics create t-partition-0", "-partition-N"),
        ("scalable-topics stats order", "orders"),
        ("scalable-topics migrate missing", "does not exist"),
        ("scalable-topics split-segment orders -s 7", "no segment 7"),
        ("scalable-topics split-segment orders -s 0", "maxTopicsPerNamespace"),
        ("scalable-topics delete orders", "--force"),
        ("scalable-topics delete-subscription orders -s s", "--force"),
        ("scalable-topics clear-backlog orders -s other", "other"),
        (
            "scalable-topics set-auto-scale-policy orders --min-segments 3 --max-segments 2",
            "minSegments at most maxSegments",
        ),
        ("topics create orders", "V5 client"),
        ("topics create-partitioned-topic orders -p 1", "V5 client"),
        ("topics delete orders", "V5 client"),
    ] {
        let stderr_text = String::from_utf8(admin(&process.http_url(), line)?.stderr)?;
        ensure!(stderr_text.contains(expected), "{line}: {stderr_text}");
    }
    printed(&process, "topics delete plain")?;
    ensure!(
        String::from_utf8(admin(&process.http_url(), "namespaces delete public/default")?.stderr)?
            .contains("not empty")
    );
    for name in ["orders", "topic://public/default/orders", "segment://public/default/orders/0000-7fff-0"] {
        ensure!(connection.create_producer(1, name).is_err(), "a producer on {name} must be rejected");
    }
    Ok(())
}
