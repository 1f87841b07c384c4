//! Tests the data, policies and metrics of topics that no client uses.

use anyhow::{Result, ensure};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::MessageIdData;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::http;
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::Connection;
use magnetar_tests::wait::until;
use serde_json::json;
use std::time::Duration;

/// Timeout for a broker's background work, with seven other brokers on the same machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const MESSAGES: u64 = 40;

/// Publishes to each topic, and acknowledges the first `acked` messages on its subscription `s`.
fn publish(server: &Standalone, topics: &[&str], acked: u64) -> Result<()> {
    let mut connection = Connection::connect(&server.broker_address())?;
    for (id, topic) in (1..).zip(topics) {
        connection.subscribe(id, topic, "s", SubType::Shared)?;
        connection.create_producer(id, topic)?;
        let mut ids: Vec<MessageIdData> = Vec::new();
        for sequence_id in 0..MESSAGES {
            connection.publish(id, sequence_id, &[7; 50_000])?;
            ids.push(connection.expect(|frame| match frame.command {
                Command::SendReceipt(receipt) => receipt.message_id,
                _ => None,
            })?);
        }
        for id_of_message in ids.into_iter().take(acked as usize) {
            connection.ack_with_receipt(id, id_of_message)?;
            connection.expect(|frame| matches!(frame.command, Command::AckResponse(_)).then_some(()))?;
        }
    }
    Ok(())
}

/// Returns a topic's metric, if the broker reports it. The request does not load the topic.
fn metric(server: &Standalone, name: &str, topic: &str) -> Option<u64> {
    let text = http::get(&format!("{}/metrics/", server.http_url())).ok()?.body;
    let name = format!("{name}{{");
    let topic = format!("topic=\"persistent://public/default/{topic}\"");
    let line = text.lines().find(|line| line.starts_with(&name) && line.contains(&topic))?;
    line.rsplit_once(' ')?.1.parse().ok()
}

fn in_memory(server: &Standalone) -> Option<u64> {
    let text = http::get(&format!("{}/metrics/", server.http_url())).ok()?.body;
    let line = text.lines().find(|line| line.starts_with("pulsar_broker_topics_count{"))?;
    line.rsplit_once(' ')?.1.parse().ok()
}

/// Guards against backlogs missing from the metrics after a restart, and against consumed data never being
/// deleted.
#[test]
fn after_a_restart_unused_topics_report_their_backlog_and_free_consumed_space() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = Standalone::start(dir.path())?;
    publish(&server, &["behind"], 10)?;
    publish(&server, &["consumed"], MESSAGES)?;
    for clean in [false, true] {
        if clean {
            server.terminate(TIMEOUT)?;
        } else {
            server.kill()?;
        }
        server.restart()?;
        until("the backlog appears in the metrics", TIMEOUT, || {
            (metric(&server, "pulsar_subscription_back_log", "behind") == Some(MESSAGES - 10)).then_some(())
        });
        until("the consumed topic takes no space", TIMEOUT, || {
            let figures = ["pulsar_storage_size", "pulsar_subscription_back_log"];
            (figures.map(|name| metric(&server, name, "consumed")) == [Some(0), Some(0)]).then_some(())
        });
        until("the topics that were loaded for maintenance are unloaded", TIMEOUT, || {
            (in_memory(&server) == Some(0)).then_some(())
        });
    }
    // The subscription keeps its position after the topic's data was deleted.
    let mut connection = Connection::connect(&server.broker_address())?;
    connection.subscribe(1, "consumed", "s", SubType::Shared)?;
    connection.create_producer(1, "consumed")?;
    connection.flow(1, 10)?;
    connection.publish(1, MESSAGES, b"next")?;
    connection.expect(|frame| matches!(frame.command, Command::Message(_)).then_some(()))
}

/// Guards against messages expiring only in topics that a client has loaded.
#[test]
fn messages_expire_in_unused_topics() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = Standalone::start(dir.path())?;
    publish(&server, &["left"], 0)?;
    let policy = format!("{}/admin/v2/namespaces/public/default/messageTTL", server.http_url());
    let response = http::post(&policy, Some(&json!(2)))?;
    ensure!(response.status < 300, "{response:?}");
    server.kill()?;
    server.restart()?;
    until("the messages expire", TIMEOUT, || {
        let figures = ["pulsar_storage_size", "pulsar_subscription_back_log"];
        (figures.map(|name| metric(&server, name, "left")) == [Some(0), Some(0)]).then_some(())
    });
    Ok(())
}
