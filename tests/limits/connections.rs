//! More clients than a process may have open files.

use std::io::BufRead;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use magnetar_common::open_files;
use magnetar_proto::pulsar::{Command, api};
use magnetar_tests::raw::Connection;

use super::surrounded::{Surrounded, standalone, stores_a_message};

/// Three times the usual soft limit.
const CLIENTS: usize = 3_000;

/// A client that is still connected answers for itself.
fn is_there(client: &mut Connection) -> Result<()> {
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
    let broker = Surrounded::start(standalone("ulimit -Sn 1024", dir.path()))?;
    let mut publisher = Connection::connect(broker.broker())?;
    publisher.create_producer(1, "persistent://public/default/busy")?;
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        clients.push(Connection::connect(broker.broker()).with_context(|| format!("client {number}"))?);
        if number % 100 == 0 {
            stores_a_message(&mut publisher)?;
        }
    }
    clients.iter_mut().try_for_each(is_there)?;
    broker.serves()
}

#[test]
fn at_a_hard_limit_further_clients_are_refused_and_those_that_are_there_go_on() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("ulimit -n 256", dir.path());
    let mut broker = Surrounded::start({
        command.stderr(Stdio::piped());
        command
    })?;
    let log = Arc::new(Mutex::new(Vec::new()));
    let (lines, stderr) = (Arc::clone(&log), broker.stderr()?);
    let reading = std::thread::spawn(move || {
        stderr.lines().map_while(Result::ok).for_each(|line| lines.lock().expect("the log").push(line));
    });
    let mut publisher = Connection::connect(broker.broker())?;
    publisher.create_producer(1, "persistent://public/default/busy")?;

    let mut clients: Vec<_> =
        std::iter::from_fn(|| Connection::connect(broker.broker()).ok()).take(256).collect();
    ensure!(clients.len() < 256, "more clients than open files");
    for _ in 0..300 {
        ensure!(Connection::connect(broker.broker()).is_err(), "one more client at the limit");
    }
    clients.iter_mut().try_for_each(is_there)?;
    stores_a_message(&mut publisher)?;
    // What must be stored finds files: a topic of its own needs a new ledger, with its bookies' answers.
    publisher.create_producer(2, "persistent://public/default/new")?;
    let freed = clients.split_off(clients.len() / 2);
    drop(freed);
    magnetar_tests::wait::until("room for others", std::time::Duration::from_secs(60), || {
        broker.serves().ok()
    });

    broker.signal(rustix::process::Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");
    reading.join().expect("the log is read");
    let log = log.lock().expect("the log");
    let told = |text: &str| log.iter().filter(|line| line.contains(text)).count();
    ensure!(told("only 256 files may be open") == 1, "the low limit is not told at the start: {log:#?}");
    let refusals = told("connections are refused");
    // One at once, one a minute.
    ensure!(
        (1..10).contains(&refusals) && told("LimitNOFILE") >= 2,
        "{refusals} lines of refusals: {log:#?}"
    );
    Ok(())
}
