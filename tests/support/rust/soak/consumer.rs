//! Runs short-lived consumers and readers that verify the messages they receive.
//!
//! The topic workloads use this module. It must not depend on the publish rate.

use super::deliveries::{Arrival, Deliveries, Order};
use super::producer::{KEYS, Stream};
use super::world::{STALL_TIMEOUT, World, count};
use crate::publisher::Connection;
use anyhow::{Context, Result, bail};
use magnetar_common::clock::Clock;
use magnetar_proto_pulsar::api::command_subscribe::{InitialPosition, SubType};
use magnetar_proto_pulsar::api::{
    CommandAck, CommandCloseConsumer, CommandFlow, CommandMessage, CommandSubscribe, MessageIdData,
    command_ack,
};
use magnetar_proto_pulsar::{Command, entry};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const PERMITS: u32 = 200;
/// Number of messages that are acknowledged together. A smaller group is acknowledged when no message arrives
/// for a moment.
const ACK_GROUP_SIZE: usize = 20;
const ACK_DELAY: Duration = Duration::from_millis(50);
/// Minimum delay before a consumer that has left is replaced.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
const CONSUMER: u64 = 1;

/// A durable subscription, tracked for the lifetime of its topic.
pub(super) struct Subscription {
    pub(super) name: &'static str,
    kind: SubType,
    /// Number of concurrent consumers.
    pub(super) consumers: usize,
    deliveries: Mutex<Deliveries>,
    /// The error that most recently disconnected a consumer.
    last_error: Mutex<Option<String>>,
}

impl Subscription {
    pub(super) fn new(kind: SubType) -> Self {
        let (name, consumers, order) = match kind {
            SubType::Exclusive => ("exclusive", 1, Order::Topic),
            SubType::Failover => ("failover", 2, Order::Topic),
            SubType::Shared => ("shared", 3, Order::None),
            SubType::KeyShared => ("key-shared", 3, Order::Key { keys: KEYS }),
        };
        let deliveries = Mutex::new(Deliveries::new(order));
        Self { name, kind, consumers, deliveries, last_error: Mutex::default() }
    }

    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn deliveries(&self) -> MutexGuard<'_, Deliveries> {
        self.deliveries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn command(&self, stream: &Stream) -> CommandSubscribe {
        CommandSubscribe {
            topic: stream.topic.clone(),
            subscription: self.name.into(),
            sub_type: self.kind as i32,
            consumer_id: CONSUMER,
            request_id: 1,
            initial_position: Some(InitialPosition::Earliest as i32),
            ..Default::default()
        }
    }

    fn take(&self, world: &World, stream: &Stream, payload: &[u8]) {
        let fit = match stream.number(payload) {
            Ok(number) => (number, self.deliveries().take(number)),
            Err(error) => return world.problem(format!("{} {}: {error}", stream.topic, self.name)),
        };
        count(&world.counts.delivered);
        match fit {
            (_, Arrival::New) => {}
            (_, Arrival::Repeated) => count(&world.counts.repeated),
            (number, Arrival::Instead { of }) => {
                world.problem(format!("{} {}: {number} came before {of}", stream.topic, self.name));
            }
        }
    }

    /// Creates the subscription, so that it retains all messages published afterwards.
    pub(super) async fn create(&self, world: &World, stream: &Stream) {
        let end = world.clock.now() + STALL_TIMEOUT;
        while let Err(error) = subscribe(world, stream, self.command(stream)).await {
            if world.clock.now() > end {
                return world.problem(format!("{} {}: {error:#}", stream.topic, self.name));
            }
            world.clock.sleep(RECONNECT_DELAY).await;
        }
    }

    /// Runs consumers one after another forever, each for about `session`.
    pub(super) async fn consume(&self, world: &World, stream: &Stream, session: Duration) {
        loop {
            // A broker restart ends the session with an error, which is expected.
            if let Err(error) = self.session(world, stream, session).await {
                let last_error = format!("{error:#}");
                *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(last_error);
            }
            world.clock.sleep(world.about(RECONNECT_DELAY)).await;
        }
    }

    async fn session(&self, world: &World, stream: &Stream, session: Duration) -> Result<()> {
        let mut connection = subscribe(world, stream, self.command(stream)).await?;
        count(&world.counts.sessions);
        flow(&mut connection, PERMITS).await?;
        let leave = world.clock.now() + world.about(session);
        let mut acks = Vec::new();
        let mut received = 0;
        while world.clock.now() < leave {
            tokio::select! {
                biased;
                frame = connection.receive() => {
                    let frame = frame?;
                    let Some(message) = message(&mut connection, frame.command).await? else { continue };
                    let payload = frame.payload.context("MESSAGE without payload")?;
                    self.take(world, stream, &entry::split(&payload)?.payload);
                    acks.push(message.message_id);
                    received += 1;
                    if acks.len() >= ACK_GROUP_SIZE {
                        self.acknowledge(&mut connection, &mut acks).await?;
                    }
                    if received == PERMITS / 2 {
                        flow(&mut connection, std::mem::take(&mut received)).await?;
                    }
                }
                () = world.clock.sleep(ACK_DELAY) => self.acknowledge(&mut connection, &mut acks).await?,
            }
        }
        // Half of the consumers close gracefully. The others disconnect with unacknowledged messages.
        if world.random.below(2) == 0 {
            self.acknowledge(&mut connection, &mut acks).await?;
            let close = CommandCloseConsumer { consumer_id: CONSUMER, request_id: 2, ..Default::default() };
            connection.send(close).await?;
            while !matches!(connection.receive().await?.command, Command::Success(_)) {}
        }
        Ok(())
    }

    async fn acknowledge(&self, connection: &mut Connection, acks: &mut Vec<MessageIdData>) -> Result<()> {
        let mut ids = std::mem::take(acks);
        let is_cumulative = matches!(self.kind, SubType::Exclusive | SubType::Failover);
        if is_cumulative {
            ids.drain(..ids.len().saturating_sub(1));
        }
        if ids.is_empty() {
            return Ok(());
        }
        let kind =
            if is_cumulative { command_ack::AckType::Cumulative } else { command_ack::AckType::Individual };
        let ack = CommandAck {
            consumer_id: CONSUMER,
            ack_type: kind as i32,
            message_id: ids,
            ..Default::default()
        };
        connection.send(Command::Ack(ack)).await
    }
}

/// Runs readers one after another forever, each starting at the earliest retained message.
pub(super) async fn read(world: &World, stream: &Stream, session: Duration) {
    loop {
        let _ = read_session(world, stream, session).await;
        world.clock.sleep(world.about(session)).await;
    }
}

async fn read_session(world: &World, stream: &Stream, session: Duration) -> Result<()> {
    let first = MessageIdData { ledger_id: u64::MAX, entry_id: u64::MAX, ..Default::default() };
    let command = CommandSubscribe {
        topic: stream.topic.clone(),
        subscription: format!("reader-{}", world.random.alphanumeric(8)),
        sub_type: SubType::Exclusive as i32,
        consumer_id: CONSUMER,
        request_id: 1,
        durable: Some(false),
        start_message_id: Some(first),
        initial_position: Some(InitialPosition::Earliest as i32),
        ..Default::default()
    };
    let mut connection = subscribe(world, stream, command).await?;
    count(&world.counts.sessions);
    flow(&mut connection, PERMITS).await?;
    let leave = world.clock.now() + world.about(session);
    // `place` holds the ledger of the previous message and the next expected number.
    let mut place = None;
    let mut received = 0;
    while world.clock.now() < leave {
        let frame = connection.receive().await?;
        let Some(message) = message(&mut connection, frame.command).await? else { continue };
        let payload = entry::split(&frame.payload.context("MESSAGE without payload")?)?.payload;
        let number = stream.number(&payload);
        let number =
            number.inspect_err(|error| world.problem(format!("{} reader: {error}", stream.topic)))?;
        let ledger = message.message_id.ledger_id;
        // A reader may miss a whole consumed ledger that was deleted, but never single entries within a
        // ledger.
        if let Some((last, next)) = place
            && last == ledger
            && number > next
        {
            world.problem(format!("{} reader: {number} came before {next} in ledger {ledger}", stream.topic));
        }
        let next = place.map_or(0, |(_, next)| next).max(number + 1);
        place = Some((ledger, next));
        count(&world.counts.delivered);
        received += 1;
        if received == PERMITS / 2 {
            flow(&mut connection, std::mem::take(&mut received)).await?;
        }
    }
    Ok(())
}

async fn subscribe(world: &World, stream: &Stream, command: CommandSubscribe) -> Result<Connection> {
    let (mut connection, _) = world.connect_to_owner(&stream.topic).await?;
    connection.send(command).await?;
    loop {
        match connection.receive().await?.command {
            Command::Success(_) => return Ok(connection),
            Command::Error(error) => bail!("SUBSCRIBE: {}", error.message),
            Command::Ping(_) => connection.send(Command::Pong(Default::default())).await?,
            _ => {}
        }
    }
}

async fn flow(connection: &mut Connection, message_permits: u32) -> Result<()> {
    connection.send(CommandFlow { consumer_id: CONSUMER, message_permits }).await
}

/// Returns the message if `command` is one. Responds to PING and fails on CLOSE_CONSUMER.
async fn message(connection: &mut Connection, command: Command) -> Result<Option<CommandMessage>> {
    match command {
        Command::Message(message) => return Ok(Some(message)),
        Command::CloseConsumer(_) => bail!("CLOSE_CONSUMER"),
        Command::Ping(_) => connection.send(Command::Pong(Default::default())).await?,
        _ => {}
    }
    Ok(None)
}
