//! Reads topics back, and passes what their producers and readers observed to the history checker.

use crate::publisher::{Connection, Log, message};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use magnetar_proto_pulsar::api::{CommandFlow, CommandGetLastMessageId, CommandSubscribe, command_subscribe};
use magnetar_proto_pulsar::{Command, entry};
use magnetar_test_history::{
    ClientId, Duplicates, Event, Order, Position, Producer, Reader, Session, Source, Topic, Workload,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The id of the reader in the history of a [`check`].
const READER: ClientId = 1;

/// The message counts of a successful check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Number of messages with a receipt.
    pub acknowledged: usize,
    /// Number of messages read back, including duplicates.
    pub read: usize,
    /// Number of duplicates. Without deduplication, a lost receipt legitimately causes one.
    pub repeated: usize,
}

/// Reads the topic from its first message to its current end, and checks it against the producer's record.
pub async fn check(address: &str, topic: &str, log: &Log) -> Result<Verdict> {
    let mut history = log.history.clone();
    // The producer has finished, so the read follows all of its events.
    let now = history.last().map_or(Duration::ZERO, |(at, _)| *at);
    let session = Session { id: 0, reader: READER, partition: 0, opened: now };
    let mut numbers = Vec::new();
    let record = |id, entry: &Bytes| {
        let number = number_of(entry)?;
        numbers.push(number);
        history.push((now, delivered(session, number, id)));
        history.push((now, Event::Acked { session, message: message(number) }));
        Ok(())
    };
    read_each(address, topic, record).await.with_context(|| format!("read {topic} back"))?;
    history.push((now, Event::Drained { reader: READER, holding: None }));
    let reader = Reader { topic: 0, source: Source::Log, order: Order::Partition };
    let workload = workload(Duplicates::InOrder, [(READER, reader)].into());
    magnetar_test_history::check(&workload, &history).with_context(|| topic.to_owned())?;
    let repeated = numbers.len() - BTreeSet::from_iter(&numbers).len();
    Ok(Verdict { acknowledged: log.receipts.len(), read: numbers.len(), repeated })
}

/// Returns the workload of one producer on a topic that keeps all its messages.
pub fn workload(duplicates: Duplicates, readers: BTreeMap<ClientId, Reader>) -> Workload {
    let producers = [(message(0).producer, Producer { topic: 0, partition: Some(0), duplicates })].into();
    Workload { topics: vec![Topic::default()], producers, readers, ..Workload::default() }
}

/// Returns the event that a session received a numbered message in the entry with this ledger id and entry id.
pub fn delivered(session: Session, number: u64, (ledger, entry): (u64, u64)) -> Event {
    let position = Position::Entry { ledger, entry, index: 0 };
    Event::Delivered { session, message: message(number), position, entry_key: String::new() }
}

/// Returns the number that is the payload of an entry.
pub fn number_of(entry: &Bytes) -> Result<u64> {
    let payload = entry::split(entry)?.payload;
    Ok(u64::from_be_bytes(payload.as_ref().try_into().context("a message of 8 bytes")?))
}

/// Looks up a topic, starting at the broker at `address`, and returns the `host:port` of its owner.
pub async fn owner(address: &str, topic: &str) -> Result<String> {
    let (owner, _) = Connection::find_owner(address, topic).await?;
    Ok(owner)
}

/// Returns the message numbers in the topic, from its first message to its current end.
pub async fn read_all(address: &str, topic: &str) -> Result<Vec<u64>> {
    let mut numbers = Vec::new();
    read_each(address, topic, |_, entry| {
        numbers.push(number_of(entry)?);
        Ok(())
    })
    .await?;
    Ok(numbers)
}

/// Calls `take` with the (ledger id, entry id) and the bytes, including headers, of every entry up to the
/// topic's current end.
pub async fn read_each(
    address: &str,
    topic: &str,
    mut take: impl FnMut((u64, u64), &Bytes) -> Result<()>,
) -> Result<()> {
    let mut connection = Connection::connect(&owner(address, topic).await?).await?;
    connection
        .send(CommandSubscribe {
            topic: topic.to_owned(),
            subscription: "checker".into(),
            sub_type: command_subscribe::SubType::Exclusive as i32,
            consumer_id: 1,
            request_id: 1,
            durable: Some(false),
            initial_position: Some(command_subscribe::InitialPosition::Earliest as i32),
            start_message_id: Some(magnetar_proto_pulsar::api::MessageIdData {
                ledger_id: u64::MAX,
                entry_id: u64::MAX,
                ..Default::default()
            }),
            ..Default::default()
        })
        .await?;
    // `last` is `None` until the broker reports the last message id, and `Some(None)` if the topic is empty.
    let mut last: Option<Option<(u64, u64)>> = None;
    loop {
        if last == Some(None) {
            return Ok(());
        }
        match parts_of(connection.receive().await?) {
            (Command::Error(error), _) => bail!("{}", error.message),
            (Command::Success(_), _) => {
                connection.send(CommandGetLastMessageId { consumer_id: 1, request_id: 2 }).await?;
            }
            (Command::GetLastMessageIdResponse(response), _) => {
                let id = response.last_message_id;
                let there = (id.entry_id != u64::MAX).then_some((id.ledger_id, id.entry_id));
                last = Some(there);
                // Permits count messages, and an entry can hold many, so the maximum is granted. The socket
                // bounds the data in flight.
                connection.send(CommandFlow { consumer_id: 1, message_permits: i32::MAX as u32 }).await?;
            }
            (Command::Message(message), payload) => {
                let id = (message.message_id.ledger_id, message.message_id.entry_id);
                take(id, &payload.context("MESSAGE without payload")?)?;
                if last.flatten().is_some_and(|last| id >= last) {
                    return Ok(());
                }
            }
            (Command::Ping(_), _) => connection.send(Command::Pong(Default::default())).await?,
            _ => {}
        }
    }
}

fn parts_of(frame: magnetar_proto_pulsar::frame::Frame) -> (Command, Option<Bytes>) {
    (frame.command, frame.payload)
}
