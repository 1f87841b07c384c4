//! Reads topics back and compares them with their producers' records, to check that no message is lost,
//! invented or reordered.

use crate::publisher::{Connection, Log};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use magnetar_proto::pulsar::api::{
    CommandFlow, CommandGetLastMessageId, CommandSubscribe, command_lookup_topic_response::LookupType,
    command_subscribe,
};
use magnetar_proto::pulsar::{Command, entry};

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
    let numbers = read_all(address, topic).await.with_context(|| format!("read {topic} back"))?;
    let mut seen = vec![false; usize::try_from(log.sent)?];
    let (mut next_new, mut repeated) = (0, 0);
    for number in &numbers {
        let place = seen.get_mut(usize::try_from(*number)?);
        let place = place.with_context(|| format!("{topic}: {number} was never sent"))?;
        if std::mem::replace(place, true) {
            repeated += 1;
            continue;
        }
        ensure!(*number >= next_new, "{topic}: {number} arrived out of order; expected at least {next_new}");
        next_new = number + 1;
    }
    let lost: Vec<u64> = log
        .receipts
        .iter()
        .map(|(number, _)| *number)
        .filter(|number| !seen.get(usize::try_from(*number).unwrap_or(usize::MAX)).copied().unwrap_or(false))
        .collect();
    ensure!(
        lost.is_empty(),
        "{topic}: {} acknowledged messages lost, the first {:?}",
        lost.len(),
        lost.first()
    );
    Ok(Verdict { acknowledged: log.receipts.len(), read: numbers.len(), repeated })
}

/// Looks up a topic, starting at the broker at `address`, and returns the `host:port` of its owner.
pub async fn owner(address: &str, topic: &str) -> Result<String> {
    let (mut address, mut authoritative) = (address.to_owned(), false);
    for _ in 0..20 {
        let mut connection = Connection::connect(&address).await?;
        let (owner, kind, decided) = connection.lookup(topic, authoritative).await?;
        if kind == LookupType::Connect {
            return Ok(owner);
        }
        (address, authoritative) = (owner, decided);
    }
    bail!("too many lookup redirects")
}

/// Returns the message numbers in the topic, from its first message to its current end.
pub async fn read_all(address: &str, topic: &str) -> Result<Vec<u64>> {
    let mut numbers = Vec::new();
    read_each(address, topic, |_, entry| {
        let parts = entry::split(entry)?;
        numbers.push(u64::from_be_bytes(parts.payload.as_ref().try_into().context("8 bytes")?));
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
            start_message_id: Some(magnetar_proto::pulsar::api::MessageIdData {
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

fn parts_of(frame: magnetar_proto::pulsar::frame::Frame) -> (Command, Option<Bytes>) {
    (frame.command, frame.payload)
}
