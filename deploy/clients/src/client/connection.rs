//! Manages one connection to a broker: the handshake, a reader task that routes incoming frames, and a writer
//! task that sends queued frames.
//!
//! Lookups, producers and consumers share connections. This module does not parse message contents.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::{ReadHalf, Stream, WriteHalf};
use magnetar_proto_pulsar::client::{self, Recipient, Session};
use magnetar_proto_pulsar::frame::{self, Decoder, Frame, MAX_FRAME_SIZE, MAX_MESSAGE_SIZE};
use magnetar_proto_pulsar::{Command, api};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;

use super::ClientError;
use super::transport::Transport;

const CLIENT_VERSION: &str = concat!("magnetar-", env!("CARGO_PKG_VERSION"));
/// Timeout for connecting and for each request, equal to the default of the official clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of the keepalive timer. The client sends a ping after one silent interval, and gives up after the next.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 256 * 1024;

/// A receipt or send error that the broker sent to a producer.
#[derive(Debug)]
pub(super) enum ProducerEvent {
    Stored { sequence_id: u64 },
    Failed(ClientError),
}

/// A MESSAGE frame that the broker sent to a consumer.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) command: api::CommandMessage,
    pub(super) entry: Bytes,
}

/// The response to a request that was sent. It can be awaited repeatedly, with the same result.
pub(super) struct Response {
    receiver: oneshot::Receiver<Result<Command, ClientError>>,
    result: Option<Result<Command, ClientError>>,
}

impl Response {
    /// Waits for the response. An ERROR response is returned as `Err`. Cancel-safe.
    pub(super) async fn wait(&mut self) -> Result<Command, ClientError> {
        if let Some(result) = &self.result {
            return result.clone();
        }
        let result = match tokio::time::timeout(REQUEST_TIMEOUT, &mut self.receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_dropped)) => Err(ClientError::Lost("the connection was closed".into())),
            Err(_elapsed) => Err(ClientError::Timeout(REQUEST_TIMEOUT.as_secs())),
        };
        self.result.insert(result).clone()
    }

    /// Returns whether a response has arrived that is no error.
    pub(super) fn has_succeeded(&mut self) -> bool {
        if self.result.is_none() {
            self.result = self.receiver.try_recv().ok();
        }
        matches!(self.result, Some(Ok(_)))
    }
}

/// The channel to a producer or consumer, which closes when the broker closes that member. The protocol bounds it:
/// the broker sends one receipt per in-flight message and one message per permit.
pub(super) enum Member {
    Producer(mpsc::UnboundedSender<ProducerEvent>),
    Consumer(mpsc::UnboundedSender<Delivery>),
}

type Reply = oneshot::Sender<Result<Command, ClientError>>;

/// A shared connection; it closes when the last clone is dropped, which aborts its tasks.
#[derive(Clone)]
pub(super) struct Connection {
    shared: Arc<Shared>,
    _tasks: Arc<JoinSet<()>>,
}

struct Shared {
    /// Encoded frames waiting for the writer task. The size is bounded because producers limit their
    /// in-flight messages, and all other frames are small requests or replies.
    outbox: Mutex<BytesMut>,
    wake_writer: Notify,
    session: Mutex<Session<Reply, Member, ClientError>>,
    max_message_bytes: usize,
    credentials: CredentialsFrom,
}

impl Connection {
    /// Connects to `address` and completes the handshake.
    pub(super) async fn open(
        transport: &Transport,
        credentials: &CredentialsFrom,
        address: &str,
        proxied_broker: Option<&str>,
    ) -> Result<Self, ClientError> {
        let refused = |error: std::io::Error| {
            let address = address.to_owned();
            let reason = error.to_string();
            match error.kind() {
                std::io::ErrorKind::InvalidData => ClientError::Tls { address, reason },
                _ => ClientError::Connect { address, reason },
            }
        };
        let auth = auth_data(credentials)?;
        let connect = async {
            let Stream { mut reader, mut writer, .. } = transport.open(address).await.map_err(refused)?;
            let mut buffer = BytesMut::new();
            let connected = handshake(&mut reader, &mut writer, &mut buffer, auth, proxied_broker).await?;
            Ok((reader, writer, buffer, connected))
        };
        let (reader, writer, buffer, connected) = tokio::time::timeout(REQUEST_TIMEOUT, connect)
            .await
            .unwrap_or_else(|_| Err(ClientError::Timeout(REQUEST_TIMEOUT.as_secs())))?;
        let announced = connected.max_message_size.and_then(|size| usize::try_from(size).ok());
        let shared = Arc::new(Shared {
            credentials: credentials.clone(),
            outbox: Mutex::default(),
            wake_writer: Notify::new(),
            session: Mutex::default(),
            max_message_bytes: announced.filter(|size| *size > 0).unwrap_or(MAX_MESSAGE_SIZE),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(read_all(shared.clone(), reader, buffer));
        tasks.spawn(write_all(shared.clone(), writer));
        Ok(Self { shared, _tasks: Arc::new(tasks) })
    }

    /// Returns the reason why the connection closed, or `None` if it is open.
    pub(super) fn closed(&self) -> Option<ClientError> {
        self.shared.session.lock().check_open().err()
    }

    /// Returns the broker's size limit for a message's metadata and payload, in bytes.
    pub(super) fn max_message_bytes(&self) -> usize {
        self.shared.max_message_bytes
    }

    /// Queues a command without waiting.
    pub(super) fn send(&self, command: Command) {
        self.shared.send(command);
    }

    /// Queues a command followed by a message payload, without waiting.
    pub(super) fn send_with_payload(&self, command: Command, payload: &[u8]) {
        self.shared.queue(|out| {
            frame::encode_with_payload(command, payload.len(), out);
            out.extend_from_slice(payload);
        });
    }

    /// Sends the command that `build` creates from a new request id, and waits for the response. An ERROR
    /// response is returned as `Err`.
    pub(super) async fn request(&self, build: impl FnOnce(u64) -> Command) -> Result<Command, ClientError> {
        let result = self.begin_request(build).wait().await;
        if matches!(result, Err(ClientError::Timeout(_))) {
            self.shared.session.lock().remove_cancelled(Reply::is_closed);
        }
        result
    }

    /// Sends a request like [`Connection::request`], without waiting for its response.
    pub(super) fn begin_request(&self, build: impl FnOnce(u64) -> Command) -> Response {
        let (reply, receiver) = oneshot::channel();
        let request_id = self.shared.session.lock().begin_request(reply);
        match request_id {
            Ok(request_id) => self.send(build(request_id)),
            Err(reason) => return Response { receiver, result: Some(Err(reason)) },
        }
        Response { receiver, result: None }
    }

    /// Adds a producer or consumer, and returns its id.
    pub(super) fn join(&self, member: Member) -> Result<u64, ClientError> {
        self.shared.session.lock().join(member)
    }
}

impl Shared {
    fn send(&self, command: Command) {
        self.queue(|out| frame::encode(command, out));
    }

    fn queue(&self, append: impl FnOnce(&mut BytesMut)) {
        append(&mut self.outbox.lock());
        self.wake_writer.notify_one();
    }

    /// Marks the connection as closed, fails all pending requests, and closes all producer and consumer
    /// channels.
    fn close(&self, reason: ClientError) {
        let (requests, members) = self.session.lock().close(reason.clone());
        drop(members);
        for reply in requests.into_values() {
            let _ = reply.send(Err(reason.clone()));
        }
    }

    fn handle(&self, Frame { command, payload }: Frame) -> Result<(), ClientError> {
        match command {
            Command::Ping(_) => self.send(api::CommandPong {}.into()),
            Command::AuthChallenge(_) => {
                let response = Some(auth_data(&self.credentials)?);
                self.send(api::CommandAuthResponse { response, ..Default::default() }.into());
            }
            Command::CloseProducer(close) => drop(self.session.lock().leave(close.producer_id)),
            Command::CloseConsumer(close) => drop(self.session.lock().leave(close.consumer_id)),
            Command::Message(_) if payload.is_none() => {
                return Err(ClientError::Protocol("a MESSAGE frame has no payload".into()));
            }
            // This client sends a confirmed acknowledgement as a request.
            Command::AckResponse(ref response) => {
                if let Some(reply) = self.session.lock().end_request(response.request_id()) {
                    respond(reply, command);
                }
            }
            _ => match self.session.lock().route(&command) {
                Some(Recipient::Request(reply)) => respond(reply, command),
                Some(Recipient::Member(member)) => notify(member, command, payload),
                None => {}
            },
        }
        Ok(())
    }
}

/// Passes a response to its request, which may have been cancelled.
fn respond(reply: Reply, response: Command) {
    let _ = reply.send(match response {
        Command::Error(refused) => Err(ClientError::refused(refused.error, refused.message)),
        Command::AckResponse(api::CommandAckResponse { error: Some(code), message, .. }) => {
            Err(ClientError::refused(code, message.unwrap_or_default()))
        }
        response => Ok(response),
    });
}

/// Passes a command to its producer or consumer, which may have been dropped.
fn notify(member: &Member, command: Command, payload: Option<Bytes>) {
    match (member, command, payload) {
        (Member::Producer(events), Command::SendReceipt(receipt), _) => {
            let _ = events.send(ProducerEvent::Stored { sequence_id: receipt.sequence_id });
        }
        (Member::Producer(events), Command::SendError(refused), _) => {
            let _ = events.send(ProducerEvent::Failed(ClientError::refused(refused.error, refused.message)));
        }
        (Member::Consumer(deliveries), Command::Message(command), Some(entry)) => {
            let _ = deliveries.send(Delivery { command, entry });
        }
        _ => {}
    }
}

fn auth_data(credentials: &CredentialsFrom) -> Result<api::AuthData, ClientError> {
    let credentials = credentials.read().map_err(|error| ClientError::Credentials(error.to_string()))?;
    Ok(client::auth_data(credentials.method()))
}

async fn write(writer: &mut WriteHalf, bytes: &[u8]) -> std::io::Result<()> {
    writer.write_all(bytes).await?;
    // The TLS layer may buffer part of the data until it is flushed.
    writer.flush().await
}

async fn handshake(
    reader: &mut ReadHalf,
    writer: &mut WriteHalf,
    buffer: &mut BytesMut,
    auth: api::AuthData,
    proxied_broker: Option<&str>,
) -> Result<api::CommandConnected, ClientError> {
    let lost = |error: std::io::Error| ClientError::Lost(error.to_string());
    let mut out = BytesMut::new();
    let mut connect = client::connect(CLIENT_VERSION, auth);
    connect.proxy_to_broker_url = proxied_broker.map(str::to_owned);
    frame::encode(connect.into(), &mut out);
    write(writer, &out).await.map_err(lost)?;
    let mut decoder = Decoder::new(MAX_FRAME_SIZE);
    loop {
        match decoder.decode(buffer).map_err(|error| ClientError::Protocol(error.to_string()))? {
            Some(Frame { command: Command::Connected(connected), .. }) => return Ok(connected),
            Some(Frame { command: Command::Error(refused), .. }) => {
                return Err(ClientError::refused(refused.error, refused.message));
            }
            Some(_) => return Err(ClientError::Protocol("the response to CONNECT was not CONNECTED".into())),
            None if reader.read_buf(buffer).await.map_err(lost)? == 0 => {
                return Err(ClientError::Lost("the broker closed it during the handshake".into()));
            }
            None => {}
        }
    }
}

async fn read_all(shared: Arc<Shared>, mut reader: ReadHalf, mut buffer: BytesMut) {
    // Another protocol may have stored a larger message than this client may send.
    let mut decoder = Decoder::new(magnetar_common::sizes::FRAME_BYTES_MAX);
    let clock = SystemClock::default();
    let mut keepalive = clock.sleep(KEEPALIVE_INTERVAL);
    // Number of times that the keepalive timer has expired since the last read.
    let mut expiries = 0;
    let reason = loop {
        match decoder.decode(&mut buffer) {
            Ok(Some(frame)) => match shared.handle(frame) {
                Ok(()) => continue,
                Err(error) => break error,
            },
            Ok(None) => {}
            Err(error) => break ClientError::Protocol(error.to_string()),
        }
        buffer.reserve(READ_BYTES);
        tokio::select! {
            biased;
            read = reader.read_buf(&mut buffer) => match read {
                Ok(0) => break ClientError::Lost("the broker closed it".into()),
                Ok(_) => expiries = 0,
                Err(error) => break ClientError::Lost(error.to_string()),
            },
            () = &mut keepalive => {
                keepalive = clock.sleep(KEEPALIVE_INTERVAL);
                expiries += 1;
                match expiries {
                    1 => {}
                    2 => shared.send(api::CommandPing {}.into()),
                    _ => break ClientError::Lost("the broker did not respond to a ping".into()),
                }
            }
        }
    };
    shared.close(reason);
}

async fn write_all(shared: Arc<Shared>, mut writer: WriteHalf) {
    let mut taken = BytesMut::new();
    loop {
        shared.wake_writer.notified().await;
        {
            let mut outbox = shared.outbox.lock();
            std::mem::swap(&mut *outbox, &mut taken);
        }
        if let Err(error) = write(&mut writer, &taken).await {
            shared.close(ClientError::Lost(error.to_string()));
            return;
        }
        taken.clear();
    }
}
