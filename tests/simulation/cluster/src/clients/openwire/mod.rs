//! A connection of an OpenWire client, with one session, one producer and one consumer. Its messages are text.

pub(crate) mod route;
pub(crate) mod scheduling;
mod xa;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use magnetar_proto_openwire::commands::{
    ConnectionInfo, ConsumerInfo, DestinationInfo, Head, MessageAck, TransactionInfo,
};
use magnetar_proto_openwire::frame::{self, Frame, Offer};
use magnetar_proto_openwire::ids::{
    ConnectionId, ConsumerId, Destination, DestinationKind, LocalTransactionId, MessageId, ProducerId,
    TransactionId,
};
use magnetar_proto_openwire::message::{MessageFields, content_of_text, text_of_content};
use magnetar_proto_openwire::{Command, Map, Message, MessageKind, VERSION_MAX};

use super::{Context, PASSWORD, Retry, Socket, in_time};
use crate::cluster::OPENWIRE_PORT;
use crate::world::within;

/// The silence after which a client asks for a sign of life.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn queue(name: &str) -> Destination {
    Destination { kind: DestinationKind::Queue, name: name.into() }
}

pub(crate) fn topic(name: &str) -> Destination {
    Destination { kind: DestinationKind::Topic, name: name.into() }
}

/// Returns the fields of a persistent message.
pub(crate) fn message_to(destination: &Destination, text: &str) -> MessageFields {
    MessageFields {
        destination: Some(destination.clone()),
        is_persistent: true,
        priority: 4,
        content: Some(content_of_text(text)),
        ..MessageFields::default()
    }
}

pub(crate) fn text_of(message: &MessageFields) -> String {
    let text = message.content.as_ref().and_then(text_of_content).expect("every message has a text");
    String::from_utf8_lossy(&text).into_owned()
}

/// The state that a client keeps across its connections, as the `failover:` transport does.
pub(crate) struct Client<'a> {
    context: &'a Context,
    namespace: &'a str,
    id: String,
    pub(crate) client_id: Option<String>,
    connections: i64,
}

impl<'a> Client<'a> {
    pub(crate) fn new(context: &'a Context, namespace: &'a str) -> Self {
        let id = format!("ID:{:x}", context.cluster.world.dice.seed());
        Client { context, namespace, id, client_id: None, connections: 0 }
    }

    /// Connects to any broker, and logs in.
    pub(crate) async fn connect(&mut self) -> Result<Connection, Retry> {
        let socket = Socket::connect(self.context, &self.context.any_broker(OPENWIRE_PORT)).await?;
        self.connections += 1;
        let mut connection = Connection {
            socket,
            id: self.id.clone(),
            last_command: 0,
            last_number: self.connections << 32,
            dispatched: VecDeque::new(),
            advised: BTreeSet::new(),
            recovered: Vec::new(),
        };
        let offer = Offer { version: VERSION_MAX, options: Map::default() };
        frame::put(&mut connection.socket.output, VERSION_MAX, &Frame::Offer(offer));
        let login = ConnectionInfo {
            id: Some(connection.connection_id()),
            client_id: Some(self.client_id.clone().unwrap_or_else(|| self.id.clone())),
            user: Some(self.namespace.into()),
            password: self.context.settings.user.map(|user| format!("{user}:{PASSWORD}")),
            is_fault_tolerant: true,
            is_reconnect: self.connections > 1,
            ..ConnectionInfo::default()
        };
        connection.call(Command::ConnectionInfo(login)).await?;
        Ok(connection)
    }
}

pub(crate) struct Connection {
    socket: Socket,
    id: String,
    last_command: i32,
    /// The last number of a message or a transaction. No other connection of the client uses it.
    last_number: i64,
    dispatched: VecDeque<MessageFields>,
    /// The temporary destinations that the broker has announced.
    pub(crate) advised: BTreeSet<Destination>,
    /// The branches in the latest answer to a recovery.
    recovered: Vec<TransactionId>,
}

impl Connection {
    fn connection_id(&self) -> ConnectionId {
        ConnectionId { value: Some(self.id.clone()) }
    }

    fn consumer_id(&self, session: i64) -> Option<ConsumerId> {
        Some(ConsumerId { connection: Some(self.id.clone()), session, value: 1 })
    }

    fn put(&mut self, command: Command, needs_response: bool) {
        self.last_command += 1;
        let head = Head { id: self.last_command, needs_response };
        frame::put(&mut self.socket.output, VERSION_MAX, &Frame::Command(head, command));
    }

    async fn call(&mut self, command: Command) -> Result<(), Retry> {
        self.put(command, true);
        in_time(async {
            while self.take_command().await? != Some(self.last_command) {}
            Ok(())
        })
        .await
    }

    /// Handles the broker's next command, and returns the id of the request that it answers. This method is cancel-safe.
    async fn take_command(&mut self) -> Result<Option<i32>, Retry> {
        let command = loop {
            let frame = frame::split(&mut self.socket.input, VERSION_MAX, usize::MAX);
            match frame.expect("the broker sends valid frames") {
                None => self.socket.exchange().await?,
                Some(Frame::Offer(_)) => {}
                Some(Frame::Command(_, command)) => break command,
            }
        };
        match command {
            Command::Response(response) => return Ok(Some(response.request)),
            Command::IntegerResponse(vote) => return Ok(Some(vote.request)),
            Command::DataArrayResponse(found) => {
                self.recovered = found.transactions.unwrap_or_default();
                return Ok(Some(found.request));
            }
            Command::ExceptionResponse(_) | Command::ConnectionError(_) => {
                return Err(Retry(format!("{command:?}")));
            }
            Command::MessageDispatch(dispatch) => {
                let fields = dispatch.message.expect("the clients neither pull nor browse").fields;
                match fields.advisory {
                    Some(advisory) => self.advised.extend(advisory.info.destination),
                    None => self.dispatched.push_back(fields),
                }
            }
            _ => {}
        }
        Ok(None)
    }

    pub(crate) async fn create(&mut self, destination: &Destination) -> Result<(), Retry> {
        let connection = Some(self.connection_id());
        let destination = Some(destination.clone());
        self.call(Command::DestinationInfo(DestinationInfo { connection, destination, ..Default::default() }))
            .await
    }

    pub(crate) async fn create_temporary_queue(&mut self) -> Result<Destination, Retry> {
        self.last_number += 1;
        let name = format!("{}:{}", self.id, self.last_number);
        let destination = Destination { kind: DestinationKind::TemporaryQueue, name };
        self.create(&destination).await?;
        Ok(destination)
    }

    /// Returns when the message is confirmed. A message of a transaction gets no confirmation.
    pub(crate) async fn send(&mut self, fields: MessageFields) -> Result<(), Retry> {
        self.last_number += 1;
        self.send_as(self.last_number, fields).await
    }

    /// Sends like [`Self::send`], with the number in the message's id. A resent message has that of its first attempt.
    pub(crate) async fn send_as(&mut self, number: i64, mut fields: MessageFields) -> Result<(), Retry> {
        fields.producer = Some(ProducerId { connection: Some(self.id.clone()), value: 1, session: 1 });
        let producer = fields.producer.clone();
        fields.id = Some(MessageId { producer, producer_sequence: number, ..Default::default() });
        let is_in_transaction = fields.transaction.is_some();
        let command = Command::Message(Box::new(Message { kind: MessageKind::Text, fields }));
        if is_in_transaction {
            self.put(command, false);
            return Ok(());
        }
        self.call(command).await
    }

    /// Starts the consumer. With a `subscription`, it is a durable subscriber.
    pub(crate) async fn consume(
        &mut self,
        destination: &Destination,
        prefetch: i32,
        subscription: Option<&str>,
    ) -> Result<(), Retry> {
        let info = ConsumerInfo {
            id: self.consumer_id(1),
            destination: Some(destination.clone()),
            prefetch,
            subscription: subscription.map(str::to_owned),
            ..ConsumerInfo::default()
        };
        self.call(Command::ConsumerInfo(info)).await
    }

    pub(crate) async fn follow_temporary_queues(&mut self) -> Result<(), Retry> {
        let destination = Some(topic("ActiveMQ.Advisory.TempQueue"));
        let info =
            ConsumerInfo { id: self.consumer_id(-1), destination, prefetch: 1_000, ..Default::default() };
        self.call(Command::ConsumerInfo(info)).await
    }

    /// Waits for the consumer's next message for as long as the broker gives signs of life.
    pub(crate) async fn receive(&mut self) -> Result<MessageFields, Retry> {
        loop {
            if let Some(message) = self.dispatched.pop_front() {
                return Ok(message);
            }
            if let Some(taken) = within(KEEP_ALIVE_INTERVAL, self.take_command()).await {
                taken?;
            } else {
                self.put(Command::KeepAlive, true);
                in_time(self.take_command()).await?;
            }
        }
    }

    pub(crate) fn acknowledge(&mut self, message: &MessageFields, transaction: Option<&TransactionId>) {
        let ack = MessageAck {
            destination: message.destination.clone(),
            transaction: transaction.cloned(),
            consumer: self.consumer_id(1),
            kind: MessageAck::STANDARD,
            first: message.id.clone(),
            last: message.id.clone(),
            count: 1,
            poison_cause: None,
        };
        self.put(Command::MessageAck(ack), false);
    }

    fn transaction_command(&self, id: &TransactionId, operation: u8) -> Command {
        let connection = Some(self.connection_id());
        Command::TransactionInfo(TransactionInfo { connection, id: Some(id.clone()), operation })
    }

    pub(crate) fn begin(&mut self) -> TransactionId {
        self.last_number += 1;
        let connection = Some(self.connection_id());
        let id = TransactionId::Local(LocalTransactionId { value: self.last_number, connection });
        self.put(self.transaction_command(&id, TransactionInfo::BEGIN), false);
        id
    }

    pub(crate) async fn commit(&mut self, id: &TransactionId) -> Result<(), Retry> {
        self.call(self.transaction_command(id, TransactionInfo::COMMIT_ONE_PHASE)).await
    }

    pub(crate) async fn roll_back(&mut self, id: &TransactionId) -> Result<(), Retry> {
        self.call(self.transaction_command(id, TransactionInfo::ROLLBACK)).await
    }
}
