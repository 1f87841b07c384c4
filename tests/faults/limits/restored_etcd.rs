//! Tests an etcd that is restored from an older backup while the bookies keep all later data, so that ledger
//! ids are allocated a second time.

use anyhow::Result;
use magnetar_proto_pulsar::api::{MessageIdData, command_subscribe::SubType};
use magnetar_proto_pulsar::{Command, entry};
use magnetar_tests::cluster::{Broker, start_bookie};
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::raw::Connection;
use magnetar_tests::site::Site;
use magnetar_tests::{checker, wait};
use std::time::Duration;

const TOPICS: usize = 3;
const SUBSCRIPTION: &str = "s";
/// Timeout for a failover. A killed broker owns its topics until its lease expires.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects to the topic's owner, retrying the lookup during a failover.
async fn connected(broker: &Broker, topic: &str) -> Result<Connection> {
    let attempts = usize::try_from(FAILOVER_TIMEOUT.as_millis() / 100)?;
    for _ in 0..attempts {
        if let Ok(owner) = checker::owner(&broker.address, topic).await {
            return Connection::connect(&owner);
        }
        wait::pause(Duration::from_millis(100));
    }
    checker::owner(&broker.address, topic).await.and_then(|owner| Connection::connect(&owner))
}

fn payload(topic: &str, number: u64) -> Vec<u8> {
    format!("{topic} {number}").into_bytes()
}

/// Receives the next message and returns its id and payload.
fn message(connection: &mut Connection) -> Result<(MessageIdData, Vec<u8>)> {
    let (id, stored) = connection.expect(|frame| match frame.command {
        Command::Message(message) => Some((message.message_id, frame.payload?)),
        _ => None,
    })?;
    Ok((id, entry::split(&stored)?.payload.to_vec()))
}

/// Publishes `count` messages and acknowledges every second one, so that the cursor needs its own ledger.
async fn use_topic(broker: &Broker, topic: &str, count: u64) -> Result<()> {
    let mut connection = connected(broker, topic).await?;
    connection.subscribe(1, topic, SUBSCRIPTION, SubType::Shared)?;
    connection.create_producer(1, topic)?;
    for number in 0..count {
        connection.publish(1, number, &payload(topic, number))?;
        connection.expect_receipt()?;
    }
    connection.flow(1, 1000)?;
    let received = (0..count).map(|_| Ok(message(&mut connection)?.0)).collect::<Result<Vec<_>>>()?;
    for id in received.into_iter().skip(1).step_by(2) {
        let request = connection.ack_with_receipt(1, id)?;
        connection.expect(|frame| match frame.command {
            Command::AckResponse(response) if response.request_id == Some(request) => Some(()),
            _ => None,
        })?;
    }
    Ok(())
}

/// Returns the payloads of all messages in the topic.
async fn stored(broker: &Broker, topic: &str) -> Result<Vec<Vec<u8>>> {
    drop(connected(broker, topic).await?);
    let mut all = Vec::new();
    checker::read_each(&broker.address, topic, |_, stored| {
        all.push(entry::split(stored)?.payload.to_vec());
        Ok(())
    })
    .await?;
    Ok(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_made_after_a_restore_of_etcd_hold_their_own_messages_and_no_others() -> Result<()> {
    let Some(program) = etcd::program_or_skip("limits restored_etcd") else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("etcd");
    let backup = dir.path().join("backup");
    // This `--data-dir` overrides the default one, because etcd uses the last occurrence of a flag.
    let mut etcd = Etcd::start_with(program, "http", &[format!("--data-dir={}", data.display())])?;
    let bookies =
        (0..3).map(|number| start_bookie(&Site::local(), &etcd, &dir.path().join(number.to_string()), &[]));
    let _bookies = bookies.collect::<Result<Vec<_>>>()?;
    let mut broker = Broker::start(&Site::local(), &etcd, &[])?;
    use_topic(&broker, "persistent://public/default/first", 2).await?;
    etcd.kill()?;
    etcd::copy_data(&data, &backup)?;
    etcd.restart()?;
    for topic in 0..TOPICS {
        use_topic(&broker, &format!("persistent://public/default/lost-{topic}"), 9).await?;
    }

    broker.role.kill()?;
    etcd.kill()?;
    std::fs::remove_dir_all(&data)?;
    etcd::copy_data(&backup, &data)?;
    etcd.restart()?;
    let mut broker = Broker::start(&Site::local(), &etcd, &[])?;
    let topics = (0..TOPICS).map(|topic| format!("persistent://public/default/new-{topic}"));
    let topics: Vec<String> = topics.collect();
    for topic in &topics {
        use_topic(&broker, topic, 5).await?;
    }

    // The next owner must recover the topics' last entries and the cursors from the bookies.
    broker.role.kill()?;
    let broker = Broker::start(&Site::local(), &etcd, &[])?;
    for topic in &topics {
        let own: Vec<_> = (0..5).map(|number| payload(topic, number)).collect();
        assert_eq!(stored(&broker, topic).await?, own, "{topic}");
        let mut connection = connected(&broker, topic).await?;
        connection.subscribe(1, topic, SUBSCRIPTION, SubType::Shared)?;
        connection.flow(1, 1000)?;
        for number in [0, 2, 4] {
            let (_, found) = message(&mut connection)?;
            assert_eq!(found, payload(topic, number), "unacknowledged messages are redelivered");
        }
    }
    let first = "persistent://public/default/first";
    assert_eq!(stored(&broker, first).await?, [payload(first, 0), payload(first, 1)]);
    Ok(())
}
