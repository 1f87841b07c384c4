//! Defines the commands that clients and brokers exchange.

use bytes::Bytes;

use crate::field::{Field, Fields, Reader, Writer, nested, structs};
use crate::ids::{
    BrokerId, ConnectionId, ConsumerId, Destination, MessageId, ObjectId, ProducerId, SessionId,
    TransactionId,
};
use crate::{Absent, Malformed, Message, Throwable};

structs! {
    /// The fields with which every command starts.
    #[derive(Copy)]
    Head {
        id: i32,
        needs_response: bool,
    }

    BrokerInfo {
        id: Option<BrokerId>,
        url: Option<String>,
        peers: Absent,
        name: Option<String>,
        is_slave: bool,
        is_master: bool,
        is_fault_tolerant: bool,
        is_duplex: bool,
        is_network_connection: bool,
        connection_number: i64,
        upload_url: Option<String>,
        network_properties: Option<String>,
    }

    ConnectionInfo {
        id: Option<ConnectionId>,
        client_id: Option<String>,
        password: Option<String>,
        user: Option<String>,
        broker_path: Option<Vec<BrokerId>>,
        is_master_connector: bool,
        is_manageable: bool,
        is_client_master: bool,
        is_fault_tolerant: bool,
        is_reconnect: bool,
        client_address: Option<String>,
    }

    SessionInfo {
        id: Option<SessionId>,
    }

    ConsumerInfo {
        id: Option<ConsumerId>,
        is_browser: bool,
        destination: Option<Destination>,
        prefetch: i32,
        pending_max: i32,
        dispatches_async: bool,
        selector: Option<String>,
        client_id: Option<String> where since 10,
        /// The name of a durable subscription.
        subscription: Option<String>,
        is_no_local: bool,
        is_exclusive: bool,
        is_retroactive: bool,
        priority: i8,
        broker_path: Option<Vec<BrokerId>>,
        predicate: Absent,
        is_network_subscription: bool,
        optimizes_acknowledgements: bool,
        has_no_range_acknowledgements: bool,
        network_path: Option<Vec<ConsumerId>>,
    }

    ProducerInfo {
        id: Option<ProducerId>,
        destination: Option<Destination>,
        broker_path: Option<Vec<BrokerId>>,
        dispatches_async: bool,
        /// The bytes that the producer may send before it waits for a [`ProducerAck`], or 0.
        window_bytes: i32,
    }

    TransactionInfo {
        connection: Option<ConnectionId>,
        id: Option<TransactionId>,
        operation: u8,
    }

    DestinationInfo {
        connection: Option<ConnectionId>,
        destination: Option<Destination>,
        /// Whether the destination is removed. Otherwise it is added.
        is_removal: bool,
        timeout_ms: i64,
        broker_path: Option<Vec<BrokerId>>,
    }

    RemoveSubscriptionInfo {
        connection: Option<ConnectionId>,
        subscription: Option<String>,
        client_id: Option<String>,
    }

    RemoveInfo {
        id: Option<ObjectId>,
        /// The broker's sequence number of the last message that the application got. It is -1 for none, and -2 if unknown.
        last_delivered: i64,
    }

    ConnectionError {
        error: Option<Throwable>,
        connection: Option<ConnectionId>,
    }

    ConsumerControl {
        destination: Option<Destination>,
        closes: bool,
        consumer: Option<ConsumerId>,
        prefetch: i32,
        flushes: bool,
        starts: bool,
        stops: bool,
    }

    ConnectionControl {
        closes: bool,
        exits: bool,
        is_fault_tolerant: bool,
        resumes: bool,
        suspends: bool,
        connected_brokers: Option<String>,
        reconnect_to: Option<String>,
        rebalances: bool,
        token: Option<Bytes>,
    }

    ProducerAck {
        producer: Option<ProducerId>,
        bytes: i32,
    }

    MessagePull {
        consumer: Option<ConsumerId>,
        destination: Option<Destination>,
        /// The time to wait for a message. 0 means no limit, and -1 no wait.
        timeout_ms: i64,
        correlation_id: Option<String>,
        message: Option<MessageId>,
    }

    MessageDispatch {
        consumer: Option<ConsumerId>,
        destination: Option<Destination>,
        /// The message. A dispatch without one ends a pull or a browser.
        message: Option<Box<Message>>,
        redelivery_count: i32,
    }

    MessageAck {
        destination: Option<Destination>,
        transaction: Option<TransactionId>,
        consumer: Option<ConsumerId>,
        kind: u8,
        first: Option<MessageId>,
        last: Option<MessageId>,
        count: i32,
        poison_cause: Option<Throwable>,
    }

    Response {
        /// The id of the command that is answered.
        request: i32,
    }

    ExceptionResponse {
        request: i32,
        error: Option<Throwable>,
    }

    /// The response to [`TransactionInfo::RECOVER`].
    DataArrayResponse {
        request: i32,
        transactions: Option<Vec<TransactionId>>,
    }

    /// The response to [`TransactionInfo::PREPARE`].
    IntegerResponse {
        request: i32,
        result: i32,
    }

    /// The durable subscriptions that ActiveMQ reports after a [`BrokerInfo`] with the property `syncDurableSubs`.
    BrokerSubscriptionInfo {
        broker: Option<BrokerId>,
        broker_name: Option<String>,
        subscriptions: Option<Vec<ListedConsumer>>,
    }

    /// A [`ConsumerInfo`] within another command.
    ListedConsumer {
        head: Head,
        info: ConsumerInfo,
    }
}

nested! {
    ListedConsumer = 5,
}

impl TransactionInfo {
    pub const BEGIN: u8 = 0;
    pub const PREPARE: u8 = 1;
    pub const COMMIT_ONE_PHASE: u8 = 2;
    pub const COMMIT_TWO_PHASE: u8 = 3;
    pub const ROLLBACK: u8 = 4;
    /// Lists the prepared XA transactions.
    pub const RECOVER: u8 = 5;
    pub const FORGET: u8 = 6;
    pub const END: u8 = 7;
}

impl MessageAck {
    /// The application has the messages. This widens the prefetch window, and settles nothing.
    pub const DELIVERED: u8 = 0;
    pub const POISON: u8 = 1;
    pub const STANDARD: u8 = 2;
    /// The client delivers the messages again by itself.
    pub const REDELIVERED: u8 = 3;
    pub const INDIVIDUAL: u8 = 4;
    pub const UNMATCHED: u8 = 5;
    pub const EXPIRED: u8 = 6;
}

/// Implements [`Field`] for structs whose fields are part of another one, without a type byte of their own.
macro_rules! embedded {
    ($($name:ident,)*) => {$(
        impl Field for $name {
            fn get(reader: &mut Reader) -> Result<Self, Malformed> {
                Self::get_fields(reader)
            }

            fn put(&self, writer: &mut Writer<'_>) {
                self.put_fields(writer);
            }
        }
    )*};
}

embedded! {
    Head,
    ConsumerInfo,
    DestinationInfo,
}

/// Declares [`Command`], with the type byte of each variant.
macro_rules! commands {
    ($($name:ident = $kind:literal,)*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Command {
            KeepAlive,
            Shutdown,
            Message(Box<Message>),
            $($name($name),)*
        }

        impl Command {
            pub(crate) fn type_byte(&self) -> u8 {
                match self {
                    Command::KeepAlive => KEEP_ALIVE,
                    Command::Shutdown => SHUTDOWN,
                    Command::Message(message) => message.type_byte(),
                    $(Command::$name(_) => $kind,)*
                }
            }

            /// Reads the fields that follow a command's type byte and its head.
            pub(crate) fn get_body(type_byte: u8, reader: &mut Reader) -> Result<Command, Malformed> {
                Ok(match type_byte {
                    KEEP_ALIVE => Command::KeepAlive,
                    SHUTDOWN => Command::Shutdown,
                    $($kind => Command::$name($name::get_fields(reader)?),)*
                    other => Command::Message(Box::new(Message::get_body(other, reader)?)),
                })
            }

            pub(crate) fn put_body(&self, writer: &mut Writer<'_>) {
                match self {
                    Command::KeepAlive | Command::Shutdown => {}
                    Command::Message(message) => message.put_body(writer),
                    $(Command::$name(command) => command.put_fields(writer),)*
                }
            }
        }
    };
}

const KEEP_ALIVE: u8 = 10;
const SHUTDOWN: u8 = 11;

commands! {
    BrokerInfo = 2,
    ConnectionInfo = 3,
    SessionInfo = 4,
    ConsumerInfo = 5,
    ProducerInfo = 6,
    TransactionInfo = 7,
    DestinationInfo = 8,
    RemoveSubscriptionInfo = 9,
    RemoveInfo = 12,
    ConnectionError = 16,
    ConsumerControl = 17,
    ConnectionControl = 18,
    ProducerAck = 19,
    MessagePull = 20,
    MessageDispatch = 21,
    MessageAck = 22,
    Response = 30,
    ExceptionResponse = 31,
    DataArrayResponse = 33,
    IntegerResponse = 34,
    BrokerSubscriptionInfo = 92,
}
