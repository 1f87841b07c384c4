//! Tests that a bookie that has lost its disk or folder can rejoin, and that a mistyped name or directory
//! produces a clear error.

use anyhow::{Context, Result, ensure};
use magnetar_common::clock::SystemClock;
use magnetar_proto_pulsar::Command as Frame;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::process::{Standalone, binary, free_ports};
use magnetar_tests::publisher::Publisher;
use magnetar_tests::raw::Connection;
use magnetar_tests::role::{Role, failed_start};
use magnetar_tests::{checker, wait};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const TOPIC: &str = "persistent://public/default/kept";

/// Publishes these numbers and waits for the receipt of each.
fn publish(server: &Standalone, numbers: std::ops::Range<u64>) -> Result<()> {
    let mut connection = Connection::connect(&server.broker_address())?;
    connection.create_producer(1, TOPIC)?;
    for number in numbers {
        connection.publish(1, number, &number.to_be_bytes())?;
        connection.expect_receipt()?;
    }
    Ok(())
}

/// Reads the first `count` messages and checks their order, without acknowledging them.
fn read(server: &Standalone, count: u64) -> Result<()> {
    let mut connection = Connection::connect(&server.broker_address())?;
    connection.subscribe(1, TOPIC, "reader", SubType::Exclusive)?;
    connection.flow(1, u32::try_from(count)?)?;
    for number in 0..count {
        let payload = connection
            .expect(|frame| matches!(frame.command, Frame::Message(_)).then_some(frame.payload))?
            .context("a payload")?;
        ensure!(payload.ends_with(&number.to_be_bytes()), "{number} is missing");
    }
    Ok(())
}

fn folder(dir: &Path, number: u64) -> std::path::PathBuf {
    dir.join(format!("bookie-{number}"))
}

#[test]
fn a_new_standalone_keeps_one_replica_and_can_grow_to_three() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let folders = || (0..4).filter(|number| folder(dir.path(), *number).exists()).count();
    let mut server = Standalone::start(dir.path())?;
    read(&server, 0)?;
    publish(&server, 0..100)?;
    server.kill()?;
    assert_eq!(folders(), 1);
    let server = Standalone::start_replicated(dir.path())?;
    publish(&server, 100..200)?;
    assert_eq!(folders(), 3);
    read(&server, 200)
}

/// Guards against a standalone that cannot start until the folder is restored or an inaccessible cookie is
/// removed.
#[test]
fn a_standalone_rebuilds_the_deleted_folder_of_a_bookie_from_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = Standalone::start_replicated(dir.path())?;
    read(&server, 0)?;
    for round in 0..3 {
        publish(&server, round * 100..(round + 1) * 100)?;
        // A kill leaves ledgers open and a graceful stop closes them. Both cases are covered.
        match round {
            1 => drop(server.terminate(STEP_TIMEOUT)?),
            _ => server.kill()?,
        }
        std::fs::remove_dir_all(folder(dir.path(), round))?;
        server.restart()?;
        wait::until("re-replication finishes", STEP_TIMEOUT, || {
            let has_repaired = |line: &String| line.contains("has all its entries of damaged ledgers again");
            let replicas = ["admin", "--admin-url", &server.http_url(), "bookies", "replicas"];
            let report = Command::new(binary()).args(replicas).output().ok()?.stdout;
            let is_complete = String::from_utf8_lossy(&report).contains("under-replicated: 0");
            (server.log().iter().any(has_repaired) && is_complete).then_some(())
        });
    }
    // All three original folders have been deleted by now, so this reads only re-replicated data.
    read(&server, 300)
}

#[test]
fn a_standalone_refuses_to_start_when_missing_data_may_be_restorable() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut server = Standalone::start_replicated(&data)?;
    read(&server, 0)?;
    publish(&server, 0..50)?;
    server.terminate(STEP_TIMEOUT)?;
    let start = || -> Result<String> {
        let words = ["standalone", "--broker-port", "0", "--http-port", "0", "--data-dir"];
        let (printed, code) =
            failed_start(words.map(Into::into).into_iter().chain([data.as_os_str().to_owned()]))?;
        ensure!(code == Some(1) && printed.lines().count() == 1, "{code:?}: {printed}");
        Ok(printed)
    };
    // Two of three replicas are missing, and some entries may have been stored only on those two.
    for number in 0..2 {
        std::fs::rename(folder(&data, number), folder(dir.path(), number))?;
    }
    let printed = start()?;
    ensure!(printed.contains("bookie-0") && printed.contains("Restore the missing directories"), "{printed}");
    for number in 0..2 {
        std::fs::rename(folder(dir.path(), number), folder(&data, number))?;
    }
    // An empty directory is what an unmounted disk looks like.
    std::fs::rename(folder(&data, 1), folder(dir.path(), 1))?;
    std::fs::create_dir(folder(&data, 1))?;
    let printed = start()?;
    ensure!(printed.contains("mount its disk") && printed.contains("bookie-1"), "{printed}");
    std::fs::remove_dir_all(folder(&data, 1))?;
    std::fs::rename(folder(dir.path(), 1), folder(&data, 1))?;
    server.restart()?;
    read(&server, 50)
}

#[test]
fn a_folder_with_somebody_elses_files_is_no_data_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("thesis.tex"), "x")?;
    let words = ["standalone", "--broker-port", "0", "--http-port", "0", "--data-dir"];
    let (printed, code) =
        failed_start(words.map(Into::into).into_iter().chain([dir.path().as_os_str().to_owned()]))?;
    ensure!(code == Some(1) && printed.contains("thesis.tex") && printed.lines().count() == 1, "{printed}");
    ensure!(std::fs::read_dir(dir.path())?.count() == 1, "the failed start left files in the folder");
    Ok(())
}

/// Runs a `magnetar bookie` subcommand. Returns whether it succeeded, and its stdout followed by its stderr.
fn tool(words: &str, etcd: &Etcd) -> Result<(bool, String)> {
    let words = format!("bookie {words} --metadata {}", etcd.url());
    let output = Command::new(binary()).args(words.split(' ')).stdin(Stdio::null()).output()?;
    let printed = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8(printed)?))
}

/// With three replicas on three bookies there is no spare bookie to re-replicate to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_three_bookies_loses_its_disk_in_turn_and_no_message_is_lost() -> Result<()> {
    let Some(program) = etcd::program_or_skip("limits/lost_disks") else {
        return Ok(());
    };
    let layout = Layout { bookie_flags: &["--session-timeout", "3"], ..Layout::local(1) };
    let mut cluster = Cluster::start(program, &layout)?;
    let publisher =
        Publisher::start(Arc::new(SystemClock::default()), cluster.addresses(), TOPIC.into(), 100);
    for number in 0..3 {
        let before = publisher.receipts();
        wait::until("some messages", STEP_TIMEOUT, || (publisher.receipts() > before + 100).then_some(()));
        let bookie = cluster.bookies[number].ready_field("id").context("an id")?.to_owned();
        cluster.bookies[number].kill()?;
        // Readmitting a bookie that still has its data changes nothing.
        let readmit = |cluster: &Cluster| {
            wait::until("the end of its session", STEP_TIMEOUT, || {
                tool(&format!("readmit {bookie}"), &cluster.etcd).ok().filter(|(done, _)| *done)
            })
        };
        if number == 0 {
            readmit(&cluster);
            cluster.bookies[number].restart()?;
            cluster.bookies[number].kill()?;
        }
        std::fs::remove_dir_all(cluster.bookie_dir(number))?;
        let refused = format!(
            "{:#}",
            cluster.bookies[number]
                .restart()
                .expect_err("a wiped bookie must not start before it is readmitted")
        );
        ensure!(refused.contains(&format!("magnetar bookie readmit {bookie}")), "{refused}");
        readmit(&cluster);
        cluster.bookies[number].restart()?;
        wait::until("re-replication finishes", STEP_TIMEOUT, || {
            let (_, printed) = tool("under-replicated", &cluster.etcd).ok()?;
            printed.contains("under-replicated ledgers: 0").then_some(())
        });
    }
    let log = publisher.finish().await?;
    let verdict = checker::check(&cluster.brokers[0].address, TOPIC, &log).await?;
    ensure!(verdict.acknowledged > 300, "{verdict:?}");
    Ok(())
}

#[test]
fn a_mistyped_bookie_or_cluster_name_is_reported() -> Result<()> {
    let Some(program) = etcd::program_or_skip("limits/lost_disks") else {
        return Ok(());
    };
    let empty_etcd = Etcd::start(program.clone())?;
    for verb in ["forget a", "drain a", "drain a --cancel", "readmit a", "under-replicated"] {
        let (done, printed) = tool(verb, &empty_etcd)?;
        ensure!(!done && printed.contains("holds no cluster"), "{verb}: {printed}");
    }
    let etcd = Etcd::start(program)?;
    let dir = tempfile::tempdir()?;
    let ports = free_ports()?;
    let words = format!(
        "bookie --metadata {} --bookie-id a --bind 127.0.0.1 --port {} --http-port {} --journal-dir {3}/j --ledger-dir {3}/l",
        etcd.url(),
        ports.0,
        ports.1,
        dir.path().display()
    );
    let _bookie = Role::start(words.split(' '))?;
    for verb in ["forget nobody", "drain nobody", "drain nobody --cancel", "readmit nobody"] {
        let (done, printed) = tool(verb, &etcd)?;
        ensure!(
            !done && printed.contains("bookie nobody does not exist in this cluster; known bookies: a\n"),
            "{verb}: {printed}"
        );
    }
    let (done, printed) = tool("drain a --cancel", &etcd)?;
    ensure!(done && printed.contains("was not being drained"), "{printed}");
    Ok(())
}
