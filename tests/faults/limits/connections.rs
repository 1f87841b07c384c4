//! Tests a broker with more clients than its limit of open files.

use std::io::BufRead;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use magnetar_common::open_files;
use magnetar_proto_pulsar::{Command, api};
use magnetar_tests::raw::Connection;

use super::custom_standalone::{CustomStandalone, publish_one, standalone};

/// Number of clients, about three times the usual soft limit of open files.
const CLIENTS: usize = 3_000;

/// Checks with a PING that the client is still connected.
fn ping(client: &mut Connection) -> Result<()> {
    client.send(Command::Ping(api::CommandPing {}))?;
    client.expect(|frame| matches!(frame.command, Command::Pong(_)).then_some(()))
}

#[test]
fn idle_clients_beyond_the_soft_limit_of_open_files_are_all_served() -> Result<()> {
    ensure!(
        open_files::raise_limit() > CLIENTS + 100,
        "this test needs a hard limit of open files above {CLIENTS}"
    );
    let dir = tempfile::tempdir()?;
    let broker = CustomStandalone::start(standalone("ulimit -Sn 1024", dir.path()))?;
    let mut publisher = Connection::connect(broker.broker())?;
    publisher.create_producer(1, "persistent://public/default/busy")?;
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        clients.push(Connection::connect(broker.broker()).with_context(|| format!("client {number}"))?);
        if number % 100 == 0 {
            publish_one(&mut publisher)?;
        }
    }
    clients.iter_mut().try_for_each(ping)?;
    broker.check_serving()
}

#[test]
fn at_a_hard_limit_further_clients_are_refused_and_those_that_are_there_go_on() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("ulimit -n 256", dir.path());
    let mut broker = CustomStandalone::start({
        command.stderr(Stdio::piped());
        command
    })?;
    let log = Arc::new(Mutex::new(Vec::new()));
    let lines = Arc::clone(&log);
    let stderr = broker.stderr()?;
    let reading = std::thread::spawn(move || {
        for line in stderr.lines().map_while(Result::ok) {
            lines.lock().expect("the log").push(line);
        }
    });
    let mut publisher = Connection::connect(broker.broker())?;
    publisher.create_producer(1, "persistent://public/default/busy")?;

    let mut clients: Vec<_> =
        std::iter::from_fn(|| Connection::connect(broker.broker()).ok()).take(256).collect();
    ensure!(clients.len() < 256, "the broker accepted more clients than it may have open files");
    for _ in 0..300 {
        ensure!(
            Connection::connect(broker.broker()).is_err(),
            "the broker accepted another client at the limit"
        );
    }
    clients.iter_mut().try_for_each(ping)?;
    publish_one(&mut publisher)?;
    // Storage still gets file descriptors: a new topic needs a new ledger, and thus responses from its
    // bookies.
    publisher.create_producer(2, "persistent://public/default/new")?;
    let freed = clients.split_off(clients.len() / 2);
    drop(freed);
    magnetar_tests::wait::until(
        "the broker accepts clients again",
        std::time::Duration::from_secs(60),
        || broker.check_serving().ok(),
    );

    broker.signal(rustix::process::Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");
    reading.join().expect("the log is read");
    let log = log.lock().expect("the log");
    let count_lines = |text: &str| log.iter().filter(|line| line.contains(text)).count();
    ensure!(
        count_lines("only 256 files may be open") == 1,
        "the low limit is not logged at startup: {log:#?}"
    );
    let rejections = count_lines("rejecting new connections");
    // The warning is logged at once, and then at most once a minute.
    ensure!(
        (1..10).contains(&rejections) && count_lines("LimitNOFILE") >= 2,
        "{rejections} log lines about rejected connections: {log:#?}"
    );
    Ok(())
}
