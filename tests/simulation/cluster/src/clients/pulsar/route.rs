//! Sends numbered messages through a topic in Pulsar's protocol.

use std::convert::Infallible;

use magnetar_proto_pulsar::api::command_ack::AckType;
use magnetar_proto_pulsar::{Command, api, entry};

use super::{Connection, unexpected};
use crate::clients::route::{Received, Route, SUBSCRIPTION};
use crate::clients::{Context, Retry, in_time};

pub(crate) struct PulsarRoute<'a> {
    pub(crate) context: &'a Context,
    pub(crate) topic: String,
}

pub(crate) struct Producer(Connection);

impl PulsarRoute<'_> {
    async fn send_number(
        &self,
        connection: &mut Connection,
        sequence_id: u64,
        number: u64,
        bytes_min: usize,
    ) -> Result<(), Retry> {
        let metadata = api::MessageMetadata {
            producer_name: "numbers".into(),
            sequence_id,
            publish_time: self.context.cluster.clients.unix_ms(),
            ..Default::default()
        };
        let mut payload = number.to_string().into_bytes();
        if payload.len() < bytes_min {
            payload.resize(bytes_min, b' ');
            // Bookies store entries with equal ends only once, and these are meant to fill their disks.
            payload.extend(format!("{} {number}", self.topic).bytes());
        }
        let entry = entry::build(&metadata, &payload);
        connection.send_entry(api::CommandSend { sequence_id, ..Default::default() }, &entry);
        match in_time(connection.receive()).await?.command {
            Command::SendReceipt(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Connects a named producer of this client library once more, and sends a message with the sequence id 0.
    pub(crate) async fn send_with_first_id(&self, library: &str, number: u64) -> Result<(), Retry> {
        let mut connection = Connection::to_owner_as(self.context, &self.topic, library).await?;
        let request = api::CommandProducer {
            topic: self.topic.clone(),
            producer_name: Some("numbers".into()),
            epoch: Some(number),
            ..Default::default()
        };
        match connection.request(request).await? {
            Command::ProducerSuccess(_) => self.send_number(&mut connection, 0, number, 0).await,
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a number in a payload that spaces fill up to `bytes_min`.
    pub(crate) async fn send_padded(
        &self,
        Producer(connection): &mut Producer,
        number: u64,
        bytes_min: usize,
    ) -> Result<(), Retry> {
        self.send_number(connection, number, number, bytes_min).await
    }

    /// Passes each number to `note` in the order of its delivery, until the connection fails.
    pub(crate) async fn consume_each(&self, note: impl Fn(u64)) -> Result<Infallible, Retry> {
        let mut connection = Connection::to_owner(self.context, &self.topic).await?;
        // If the subscription has been lost, a new one starts at the latest message, as it does by default.
        let topic = self.topic.clone();
        let subscribe =
            api::CommandSubscribe { topic, subscription: SUBSCRIPTION.into(), ..Default::default() };
        connection.subscribe(subscribe).await?;
        connection.send(api::CommandFlow { consumer_id: 0, message_permits: 1_000_000 });
        loop {
            let frame = connection.receive().await?;
            let Command::Message(command) = frame.command else { return Err(unexpected(&frame.command)) };
            let payload = entry::split(&frame.payload.unwrap_or_default())?.payload;
            let text = String::from_utf8_lossy(&payload);
            note(text.split(' ').next().unwrap_or_default().parse()?);
            connection.send(api::CommandAck {
                ack_type: AckType::Cumulative as i32,
                message_id: vec![command.message_id],
                ..Default::default()
            });
        }
    }
}

impl Route for PulsarRoute<'_> {
    type Producer = Producer;

    async fn connect(&self) -> Result<Producer, Retry> {
        let mut connection = Connection::to_owner(self.context, &self.topic).await?;
        let request = api::CommandProducer { topic: self.topic.clone(), ..Default::default() };
        match connection.request(request).await? {
            Command::ProducerSuccess(_) => Ok(Producer(connection)),
            other => Err(unexpected(&other)),
        }
    }

    async fn send(&self, producer: &mut Producer, number: u64) -> Result<(), Retry> {
        self.send_padded(producer, number, 0).await
    }

    async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        self.consume_each(|number| received.send_modify(|numbers| _ = numbers.insert(number))).await
    }
}
