//! Converts between the protocol's message ids and acknowledgements and the types of the topic crate.

use magnetar_broker_topic::{AccessMode, Acked, Acks, StartPosition, SubscriptionType};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api;
use magnetar_proto_pulsar::api::command_ack::AckType;
use magnetar_proto_pulsar::api::command_subscribe::SubType;

use crate::outbound::chunks::entry_of_earlier_chunk;

pub fn access_mode(mode: api::ProducerAccessMode) -> AccessMode {
    match mode {
        api::ProducerAccessMode::Shared => AccessMode::Shared,
        api::ProducerAccessMode::Exclusive => AccessMode::Exclusive,
        api::ProducerAccessMode::WaitForExclusive => AccessMode::WaitForExclusive,
        api::ProducerAccessMode::ExclusiveWithFencing => AccessMode::ExclusiveWithFencing,
    }
}

pub fn subscription_type(kind: SubType) -> SubscriptionType {
    match kind {
        SubType::Exclusive => SubscriptionType::Exclusive,
        SubType::Shared => SubscriptionType::Shared,
        SubType::Failover => SubscriptionType::Failover,
        SubType::KeyShared => SubscriptionType::KeyShared,
    }
}

/// Converts a position to a message id. The id has no batch index, because clients would interpret one as
/// referring to a single message of the batch.
pub(crate) fn message_id(position: Position, partition: Option<i32>) -> api::MessageIdData {
    api::MessageIdData {
        ledger_id: position.ledger_id.0,
        entry_id: position.entry_id.0,
        partition,
        ..Default::default()
    }
}

/// Converts a message id to a position. Returns `None` if its ledger id or entry id is negative.
pub(crate) fn position(id: &api::MessageIdData) -> Option<Position> {
    let ledger_id = LedgerId::from_wire(id.ledger_id as i64)?;
    let entry_id = EntryId::from_wire(entry_of(id))?;
    Some(Position { ledger_id, entry_id })
}

fn entry_of(id: &api::MessageIdData) -> i64 {
    entry_of_earlier_chunk(id.entry_id).unwrap_or(id.entry_id).cast_signed()
}

/// Converts a message id to a start position. A chunked message starts at its first chunk.
pub(crate) fn start(id: &api::MessageIdData) -> StartPosition {
    let first = id.first_chunk_message_id.as_deref().unwrap_or(id);
    StartPosition::of_id(first.ledger_id.cast_signed(), entry_of(first), ack_set(&id.ack_set))
}

pub(crate) fn acks(command: &api::CommandAck) -> Acks {
    let cumulative = command.ack_type() == AckType::Cumulative;
    Acks { cumulative, entries: command.message_id.iter().filter_map(acked).collect() }
}

fn acked(id: &api::MessageIdData) -> Option<Acked> {
    if entry_of_earlier_chunk(id.entry_id).is_some() {
        return None;
    }
    let is_whole = id.ack_set.iter().all(|word| *word == 0);
    Some(Acked {
        position: position(id)?,
        remaining: if is_whole { Vec::new() } else { ack_set(&id.ack_set) },
        batch_size: id.batch_size.and_then(|size| u32::try_from(size).ok()).filter(|size| *size > 0),
    })
}

fn ack_set(words: &[i64]) -> Vec<u64> {
    words.iter().map(|word| word.cast_unsigned()).collect()
}
