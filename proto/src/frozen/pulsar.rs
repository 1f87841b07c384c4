//! Keeps Pulsar's released list of commands, and the codec of frames for it.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_pulsar::api::{self, BrokerEntryMetadata};
use magnetar_proto_pulsar::entry::MAGIC_BROKER_METADATA;
use magnetar_proto_pulsar::frame::{self, FrameError, FrameTooLarge};
use magnetar_proto_pulsar::{Command as Current, message};
use prost::Message;

pub use generated::BaseCommand;
pub(crate) use generated::base_command;

#[expect(missing_docs, reason = "generated code; the .proto schema documents it")]
#[allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/magnetar.released.rs"));
}

/// A command of the Pulsar protocol, with one variant per command type.
pub type Command = base_command::Body;

/// Implements the conversions between each variant of [`Command`], its message and the product's variant.
macro_rules! commands {
    ($($variant:ident($message:ident),)*) => {
        $(impl From<api::$message> for Command {
            #[allow(clippy::useless_conversion, reason = "it boxes the large messages")]
            fn from(message: api::$message) -> Self {
                Command::$variant(message.into())
            }
        })*

        impl From<Command> for Current {
            fn from(released: Command) -> Self {
                match released {
                    $(Command::$variant(message) => Current::$variant(message),)*
                }
            }
        }

        fn released(current: Current) -> Result<Command, FrameError> {
            match current {
                $(Current::$variant(message) => Ok(Command::$variant(message)),)*
                later => Err(FrameError::UnknownCommand(magnetar_proto_pulsar::command::kind(&later) as i32)),
            }
        }
    };
}

commands! {
    Connect(CommandConnect),
    Connected(CommandConnected),
    Subscribe(CommandSubscribe),
    Producer(CommandProducer),
    Send(CommandSend),
    SendReceipt(CommandSendReceipt),
    SendError(CommandSendError),
    Message(CommandMessage),
    Ack(CommandAck),
    Flow(CommandFlow),
    Unsubscribe(CommandUnsubscribe),
    Success(CommandSuccess),
    Error(CommandError),
    CloseProducer(CommandCloseProducer),
    CloseConsumer(CommandCloseConsumer),
    ProducerSuccess(CommandProducerSuccess),
    Ping(CommandPing),
    Pong(CommandPong),
    RedeliverUnacknowledgedMessages(CommandRedeliverUnacknowledgedMessages),
    PartitionMetadata(CommandPartitionedTopicMetadata),
    PartitionMetadataResponse(CommandPartitionedTopicMetadataResponse),
    LookupTopic(CommandLookupTopic),
    LookupTopicResponse(CommandLookupTopicResponse),
    ConsumerStats(CommandConsumerStats),
    ConsumerStatsResponse(CommandConsumerStatsResponse),
    ReachedEndOfTopic(CommandReachedEndOfTopic),
    Seek(CommandSeek),
    GetLastMessageId(CommandGetLastMessageId),
    GetLastMessageIdResponse(CommandGetLastMessageIdResponse),
    ActiveConsumerChange(CommandActiveConsumerChange),
    GetTopicsOfNamespace(CommandGetTopicsOfNamespace),
    GetTopicsOfNamespaceResponse(CommandGetTopicsOfNamespaceResponse),
    GetSchema(CommandGetSchema),
    GetSchemaResponse(CommandGetSchemaResponse),
    AuthChallenge(CommandAuthChallenge),
    AuthResponse(CommandAuthResponse),
    AckResponse(CommandAckResponse),
    GetOrCreateSchema(CommandGetOrCreateSchema),
    GetOrCreateSchemaResponse(CommandGetOrCreateSchemaResponse),
    NewTxn(CommandNewTxn),
    NewTxnResponse(CommandNewTxnResponse),
    AddPartitionToTxn(CommandAddPartitionToTxn),
    AddPartitionToTxnResponse(CommandAddPartitionToTxnResponse),
    AddSubscriptionToTxn(CommandAddSubscriptionToTxn),
    AddSubscriptionToTxnResponse(CommandAddSubscriptionToTxnResponse),
    EndTxn(CommandEndTxn),
    EndTxnResponse(CommandEndTxnResponse),
    EndTxnOnPartition(CommandEndTxnOnPartition),
    EndTxnOnPartitionResponse(CommandEndTxnOnPartitionResponse),
    EndTxnOnSubscription(CommandEndTxnOnSubscription),
    EndTxnOnSubscriptionResponse(CommandEndTxnOnSubscriptionResponse),
    TcClientConnectRequest(CommandTcClientConnectRequest),
    TcClientConnectResponse(CommandTcClientConnectResponse),
    WatchTopicList(CommandWatchTopicList),
    WatchTopicListSuccess(CommandWatchTopicListSuccess),
    WatchTopicUpdate(CommandWatchTopicUpdate),
    WatchTopicListClose(CommandWatchTopicListClose),
    TopicMigrated(CommandTopicMigrated),
    ScalableTopicLookup(CommandScalableTopicLookup),
    ScalableTopicUpdate(CommandScalableTopicUpdate),
    ScalableTopicClose(CommandScalableTopicClose),
    ScalableTopicSubscribe(CommandScalableTopicSubscribe),
    ScalableTopicSubscribeResponse(CommandScalableTopicSubscribeResponse),
    ScalableTopicAssignmentUpdate(CommandScalableTopicAssignmentUpdate),
    WatchScalableTopics(CommandWatchScalableTopics),
    WatchScalableTopicsUpdate(CommandWatchScalableTopicsUpdate),
    WatchScalableTopicsClose(CommandWatchScalableTopicsClose),
    ScalableTopicUnsubscribe(CommandScalableTopicUnsubscribe),
}

/// A decoded Pulsar frame.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The command that the peer sent.
    pub command: Command,
    /// The unchanged bytes after the command, or `None` if there are none. They share the read buffer's
    /// memory.
    pub payload: Option<Bytes>,
}

/// A decoder that splits a connection's bytes into frames. It buffers nothing; incomplete frames stay in the
/// caller's buffer.
#[derive(Clone, Debug)]
pub struct Decoder {
    inner: frame::Decoder,
    max_command: usize,
}

impl Decoder {
    /// Creates a decoder that accepts frames of up to `max_frame` bytes, excluding the length prefix; see
    /// [`MAX_FRAME_SIZE`]. A command may fill the whole frame.
    pub const fn new(max_frame: usize) -> Self {
        Self { inner: frame::Decoder::new(max_frame), max_command: max_frame }
    }

    /// Returns a decoder that accepts only commands of up to `max_command` bytes.
    #[deprecated(note = "limit the whole frame with `Decoder::new`")]
    #[must_use]
    pub const fn with_max_command(self, max_command: usize) -> Self {
        Self { max_command, ..self }
    }

    /// Decodes the next frame from `buf`. Returns `Ok(None)` if more bytes are needed, after growing `buf` to
    /// fit the rest of the frame.
    ///
    /// After an error, the buffer's content is unspecified and the connection must be closed.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        // The command's length follows the frame's.
        let size = buf.get(4..8).and_then(|mut length| bytes::Buf::try_get_u32(&mut length).ok()).unwrap_or(0)
            as usize;
        let Some(frame::Frame { command, payload }) = self.inner.decode(buf)? else { return Ok(None) };
        if size > self.max_command {
            return Err(FrameTooLarge { size, max: self.max_command }.into());
        }
        Ok(Some(Frame { command: released(command)?, payload }))
    }
}

/// Appends a frame that contains only a command to `out`.
pub fn encode(command: Command, out: &mut BytesMut) {
    frame::encode(command.into(), out);
}

/// Appends the part of a frame that precedes the payload. The caller must send `payload_len` bytes after it.
pub fn encode_with_payload(command: Command, payload_len: usize, out: &mut BytesMut) {
    frame::encode_with_payload(command.into(), payload_len, out);
}

/// Decodes standard base64 with padding. Returns `None` for any other text.
#[deprecated(note = "use `message::decode_base64`")]
pub fn decode(text: &[u8]) -> Option<Bytes> {
    message::decode_base64(text)
}

/// A command size limit for [`Decoder::with_max_command`] that is far above the size of ordinary commands.
#[deprecated(note = "limit the whole frame with `Decoder::new`")]
pub const MAX_COMMAND_SIZE: usize = 1024 * 1024;

/// Encodes broker entry metadata, with its magic number and length, as the prefix of a stored entry.
#[deprecated(note = "the broker writes this prefix with the `stamp` module")]
pub fn broker_metadata_prefix(metadata: &BrokerEntryMetadata) -> Bytes {
    let mut prefix = BytesMut::new();
    prefix.put_u16(MAGIC_BROKER_METADATA);
    prefix.put_u32(metadata.encoded_len() as u32);
    metadata.encode_raw(&mut prefix);
    prefix.freeze()
}
