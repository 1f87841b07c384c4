//! Tests that a broker that was suspended past its lease acknowledges no further message when it resumes.

use super::{Run, rounds};
use anyhow::{Context, Result, ensure};
use magnetar_proto_pulsar::Command;
use magnetar_tests::raw::Connection;
use magnetar_tests::role::Role;
use std::time::Duration;

const TOPIC: &str = "persistent://public/default/asleep";
/// Number of sends that are waiting in the suspended broker's socket when it resumes.
const PENDING_SENDS: u64 = 50;

fn signal(role: &Role, signal: rustix::process::Signal) -> Result<()> {
    let pid = rustix::process::Pid::from_raw(i32::try_from(role.pid())?).context("a pid")?;
    Ok(rustix::process::kill_process(pid, signal)?)
}

/// Waits until all threads of the process are stopped. Sending SIGSTOP is not enough: one thread receives it
/// and stops the others, which can keep running for a while on a busy machine.
fn wait_until_stopped(role: &Role) -> Result<()> {
    let tasks = format!("/proc/{}/task", role.pid());
    let runs = |task: std::io::Result<std::fs::DirEntry>| -> Result<bool> {
        // A thread whose state cannot be read has exited since the listing. The next listing will not contain
        // it.
        let Ok(stat) = std::fs::read_to_string(task?.path().join("stat")) else { return Ok(true) };
        // The state follows the thread name, which is in parentheses and may contain any character.
        Ok(stat.rsplit(") ").next().is_none_or(|rest| !rest.starts_with('T')))
    };
    loop {
        let running = std::fs::read_dir(&tasks)?.map(runs).collect::<Result<Vec<bool>>>()?;
        if !running.contains(&true) {
            return Ok(());
        }
        magnetar_tests::wait::pause(Duration::from_millis(1));
    }
}

/// Connects to the topic's owner and creates producer 1. Retries as official clients do, because an
/// overloaded broker rejects requests briefly when it fails to renew its lease.
async fn producing(run: &Run, lookup_address: &str, topic: &str) -> Result<(String, Connection)> {
    let end = run.now() + Duration::from_secs(60);
    loop {
        let producing = async {
            let owner = magnetar_tests::checker::owner(lookup_address, topic).await?;
            let mut connection = Connection::connect(&owner)?;
            connection.create_producer(1, topic)?;
            anyhow::Ok((owner, connection))
        };
        match producing.await {
            Err(_) if run.now() < end => magnetar_tests::wait::pause(Duration::from_millis(100)),
            done => return done,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_slept_past_its_lease_acknowledges_nothing_more() -> Result<()> {
    let Some(mut run) = Run::start("zombie", 4).await? else { return Ok(()) };
    let mut dropped = 0;
    for round in 0..rounds(2) {
        let from = run.now();
        let topic = format!("{TOPIC}-{round}");
        let (owner, mut connection) = producing(&run, &run.cluster.brokers[0].address, &topic).await?;
        let sleeper =
            run.cluster.brokers.iter().position(|broker| broker.address == owner).context("an owner")?;
        let zombie = &run.cluster.brokers[sleeper];
        let awake = &run.cluster.brokers[1 - sleeper];
        connection.publish(1, 0, b"before")?;
        connection.expect_receipt()?;
        signal(&zombie.role, rustix::process::Signal::STOP)?;
        wait_until_stopped(&zombie.role)?;
        for number in 1..=PENDING_SENDS {
            connection.publish(1, number, b"while asleep")?;
        }
        // A receipt from the new owner proves that it has fenced the suspended broker's ledger.
        while !magnetar_tests::checker::owner(&awake.address, &topic)
            .await
            .is_ok_and(|next| next == awake.address)
        {
            magnetar_tests::wait::pause(Duration::from_millis(50));
        }
        let (_, mut other) = producing(&run, &awake.address, &topic).await?;
        other.publish(1, 0, b"after")?;
        other.expect_receipt()?;
        signal(&zombie.role, rustix::process::Signal::CONT)?;
        // The old owner must close the producer or the connection. A receipt would be for a message that is
        // not stored.
        loop {
            match connection.receive() {
                Err(_) => break,
                Ok(frame) => match frame.command {
                    Command::SendReceipt(receipt) => {
                        ensure!(
                            receipt.sequence_id == 0,
                            "round {round}: the zombie acknowledged {receipt:?}"
                        );
                    }
                    Command::CloseProducer(_) => break,
                    _ => {}
                },
            }
        }
        dropped += PENDING_SENDS;
        run.wait_for_receipts(10).await;
        run.record_gaps(from)?;
    }
    println!("chaos/zombie: {dropped} sends to a sleeping owner, none acknowledged after the takeover");
    run.finish().await.map(drop)
}
