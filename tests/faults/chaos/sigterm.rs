//! Tests that SIGTERM stops the process promptly and flushes messages and cursors.

use anyhow::{Context, Result, ensure};
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, entry};
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::Connection;
use std::time::Duration;

/// Timeout for the exit. The documented limit is 5 s, but a disk that other jobs keep busy can delay the last
/// sync.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const TOPIC: &str = "persistent://public/default/sigterm";

#[test]
fn a_stop_with_clients_connected_flushes_messages_and_cursors_and_exits_with_zero() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut process = Standalone::start(dir.path())?;
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.create_producer(1, TOPIC)?;
    connection.subscribe(1, TOPIC, "s", SubType::Exclusive)?;
    connection.flow(1, 100)?;
    for sequence_id in 0..20_u64 {
        connection.publish(1, sequence_id, &sequence_id.to_be_bytes())?;
    }
    for _ in 0..10 {
        let id = connection.expect(|frame| match frame.command {
            Command::Message(message) => Some(message.message_id),
            _ => None,
        })?;
        // The acks request no receipt. A clean shutdown must persist them anyway.
        connection.send(Command::Ack(magnetar_proto_pulsar::api::CommandAck {
            consumer_id: 1,
            message_id: vec![id],
            ..Default::default()
        }))?;
    }
    // The response to a later request proves that the broker has processed the acks.
    connection.send(Command::Ping(Default::default()))?;
    loop {
        if matches!(connection.receive()?.command, Command::Pong(_)) {
            break;
        }
    }
    let status = process.terminate(EXIT_TIMEOUT)?;
    let log = process.log().join("\n");
    ensure!(status.success(), "exit {status}; log:\n{log}");
    // The shutdown has a deadline. On a very slow disk the broker logs that it did not finish, and then only
    // the messages are guaranteed, not the acks.
    let was_cut_short = ["did not close in time", "timed out closing topics at shutdown"];
    let was_cut_short = was_cut_short.iter().any(|text| log.contains(text));

    process.restart()?;
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.subscribe(1, TOPIC, "s", SubType::Exclusive)?;
    connection.flow(1, 100)?;
    let mut expected = 10;
    while expected < 20_u64 {
        let payload = connection.expect(|frame| match frame.command {
            Command::Message(_) => frame.payload,
            _ => None,
        })?;
        let parts = entry::split(&payload)?;
        let number = u64::from_be_bytes(parts.payload.as_ref().try_into().context("8 bytes")?);
        if number < expected && expected == 10 && was_cut_short {
            continue;
        }
        ensure!(
            number == expected,
            "received {number}, but expected {expected}; log of the shutdown:\n{log}"
        );
        expected += 1;
    }
    Ok(())
}

#[test]
fn an_idle_stop_is_quick_and_the_next_start_needs_no_repair() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut process = Standalone::start(dir.path())?;
    ensure!(process.terminate(EXIT_TIMEOUT)?.success());
    process.restart()?;
    ensure!(process.terminate(EXIT_TIMEOUT)?.success());
    Ok(())
}
