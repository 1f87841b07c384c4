//! Manages one connection to a broker: the handshake, a reader task that routes incoming frames, and a writer
//! task that sends queued frames.
//!
//! Lookups, producers and consumers share connections. This module does not parse message contents.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::{ReadHalf, Stream, WriteHalf};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{
    AuthData, CommandAuthResponse, CommandConnect, CommandConnected, CommandMessage, CommandPing, CommandPong,
};
use magnetar_proto_pulsar::frame::{self, Decoder, Frame, MAX_FRAME_SIZE, MAX_MESSAGE_SIZE};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;

use super::ClientError;
use super::transport::Transport;

/// The newest Pulsar protocol version. The broker replies with the lower of this and its own version.
const PROTOCOL_VERSION: i32 = 21;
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
    pub(super) command: CommandMessage,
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

/// A shared connection; it closes when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Connection(Arc<Guard>);

struct Guard {
    shared: Arc<Shared>,
    reader: AbortHandle,
    writer: AbortHandle,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.reader.abort();
        self.writer.abort();
    }
}

struct Shared {
    /// Encoded frames waiting for the writer task. The size is bounded because producers limit their
    /// in-flight messages, and all other frames are small requests or replies.
    outbox: Mutex<BytesMut>,
    wake_writer: Notify,
    routes: Mutex<Routes>,
    next_id: AtomicU64,
    max_message_bytes: usize,
    credentials: CredentialsFrom,
}

/// The receivers of incoming frames, by request, producer and consumer id. The channels are bounded by the
/// protocol: the broker sends one receipt per in-flight message and one message per permit.
#[derive(Default)]
struct Routes {
    requests: HashMap<u64, oneshot::Sender<Result<Command, ClientError>>>,
    producers: HashMap<u64, mpsc::UnboundedSender<ProducerEvent>>,
    consumers: HashMap<u64, mpsc::UnboundedSender<Delivery>>,
    /// The reason why the connection closed. Set once; no request is registered afterwards.
    closed: Option<ClientError>,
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
            routes: Mutex::default(),
            next_id: AtomicU64::new(1),
            max_message_bytes: announced.filter(|size| *size > 0).unwrap_or(MAX_MESSAGE_SIZE),
        });
        let reading = tokio::spawn(read_all(shared.clone(), reader, buffer));
        let writing = tokio::spawn(write_all(shared.clone(), writer));
        let guard = Guard { shared, reader: reading.abort_handle(), writer: writing.abort_handle() };
        Ok(Self(Arc::new(guard)))
    }

    /// Returns whether the connection is still open.
    pub(super) fn is_open(&self) -> bool {
        self.0.shared.routes().closed.is_none()
    }

    /// Returns the reason why the connection closed, or `None` if it is open.
    pub(super) fn closed(&self) -> Option<ClientError> {
        self.0.shared.routes().closed.clone()
    }

    /// Returns the broker's size limit for a message's metadata and payload, in bytes.
    pub(super) fn max_message_bytes(&self) -> usize {
        self.0.shared.max_message_bytes
    }

    /// Returns a request, producer or consumer id that is unique on this connection.
    pub(super) fn next_id(&self) -> u64 {
        self.0.shared.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Queues a command without waiting.
    pub(super) fn send(&self, command: Command) {
        self.0.shared.queue(|out| frame::encode(command, out));
    }

    /// Queues a command followed by a message payload, without waiting.
    pub(super) fn send_with_payload(&self, command: Command, payload: &[u8]) {
        self.0.shared.queue(|out| {
            frame::encode_with_payload(command, payload.len(), out);
            out.extend_from_slice(payload);
        });
    }

    /// Sends the command that `build` creates from a new request id, and waits for the response. An ERROR
    /// response is returned as `Err`.
    pub(super) async fn request(&self, build: impl FnOnce(u64) -> Command) -> Result<Command, ClientError> {
        let result = self.begin_request(build).wait().await;
        if matches!(result, Err(ClientError::Timeout(_))) {
            self.0.shared.routes().requests.retain(|_, answer| !answer.is_closed());
        }
        result
    }

    /// Sends a request like [`Connection::request`], without waiting for its response.
    pub(super) fn begin_request(&self, build: impl FnOnce(u64) -> Command) -> Response {
        let request_id = self.next_id();
        let (answer, receiver) = oneshot::channel();
        {
            let mut routes = self.0.shared.routes();
            if let Some(reason) = &routes.closed {
                return Response { receiver, result: Some(Err(reason.clone())) };
            }
            routes.requests.insert(request_id, answer);
        }
        self.send(build(request_id));
        Response { receiver, result: None }
    }

    /// Returns a channel for the receipts and errors of producer `id`. The channel closes when the broker
    /// closes the producer.
    pub(super) fn register_producer(&self, id: u64) -> mpsc::UnboundedReceiver<ProducerEvent> {
        let (events, receiver) = mpsc::unbounded_channel();
        self.0.shared.routes().producers.insert(id, events);
        receiver
    }

    /// Returns a channel for the messages of consumer `id`. The channel closes when the broker closes the
    /// consumer.
    pub(super) fn register_consumer(&self, id: u64) -> mpsc::UnboundedReceiver<Delivery> {
        let (deliveries, receiver) = mpsc::unbounded_channel();
        self.0.shared.routes().consumers.insert(id, deliveries);
        receiver
    }
}

impl Shared {
    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    fn queue(&self, append: impl FnOnce(&mut BytesMut)) {
        append(&mut self.outbox.lock());
        self.wake_writer.notify_one();
    }

    /// Marks the connection as closed, fails all pending requests, and closes all producer and consumer
    /// channels.
    fn close(&self, reason: ClientError) {
        let mut routes = self.routes();
        routes.closed.get_or_insert(reason.clone());
        for (_, answer) in routes.requests.drain() {
            let _ = answer.send(Err(reason.clone()));
        }
        routes.producers.clear();
        routes.consumers.clear();
    }

    fn handle(&self, Frame { command, payload }: Frame) -> Result<(), ClientError> {
        let mut routes = self.routes();
        match command {
            Command::SendReceipt(receipt) => {
                routes.notify_producer(
                    receipt.producer_id,
                    ProducerEvent::Stored { sequence_id: receipt.sequence_id },
                );
            }
            Command::SendError(refused) => {
                let error = ClientError::refused(refused.error, refused.message);
                routes.notify_producer(refused.producer_id, ProducerEvent::Failed(error));
            }
            Command::Message(message) => {
                let entry =
                    payload.ok_or_else(|| ClientError::Protocol("a MESSAGE frame has no payload".into()))?;
                if let Some(consumer) = routes.consumers.get(&message.consumer_id) {
                    let _ = consumer.send(Delivery { command: message, entry });
                }
            }
            Command::Ping(_) => {
                drop(routes);
                self.queue(|out| frame::encode(Command::Pong(CommandPong {}), out));
            }
            Command::AuthChallenge(_) => {
                drop(routes);
                let answer = CommandAuthResponse {
                    response: Some(auth_data(&self.credentials)?),
                    ..Default::default()
                };
                self.queue(|out| frame::encode(answer.into(), out));
            }
            Command::CloseProducer(close) => drop(routes.producers.remove(&close.producer_id)),
            Command::CloseConsumer(close) => drop(routes.consumers.remove(&close.consumer_id)),
            Command::Error(refused) => {
                let error = ClientError::refused(refused.error, refused.message);
                routes.answer(refused.request_id, Err(error));
            }
            Command::AckResponse(response) => {
                let request_id = response.request_id();
                let answer = match response.error {
                    Some(code) => Err(ClientError::refused(code, response.message().to_owned())),
                    None => Ok(Command::AckResponse(response)),
                };
                routes.answer(request_id, answer);
            }
            other => {
                if let Some(request_id) = answered_request(&other) {
                    routes.answer(request_id, Ok(other));
                }
            }
        }
        Ok(())
    }
}

impl Routes {
    fn notify_producer(&self, id: u64, event: ProducerEvent) {
        if let Some(producer) = self.producers.get(&id) {
            let _ = producer.send(event);
        }
    }

    fn answer(&mut self, request_id: u64, answer: Result<Command, ClientError>) {
        if let Some(request) = self.requests.remove(&request_id) {
            let _ = request.send(answer);
        }
    }
}

/// Returns the request id of a response, for the request types that this client sends.
fn answered_request(command: &Command) -> Option<u64> {
    match command {
        Command::Success(answer) => Some(answer.request_id),
        Command::ProducerSuccess(answer) => Some(answer.request_id),
        Command::PartitionMetadataResponse(answer) => Some(answer.request_id),
        Command::LookupTopicResponse(answer) => Some(answer.request_id),
        _ => None,
    }
}

fn auth_data(credentials: &CredentialsFrom) -> Result<AuthData, ClientError> {
    let credentials = credentials.read().map_err(|error| ClientError::Credentials(error.to_string()))?;
    let (method, data) = credentials.method();
    Ok(AuthData { auth_method_name: Some(method.into()), auth_data: Some(Bytes::copy_from_slice(data)) })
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
    auth: AuthData,
    proxied_broker: Option<&str>,
) -> Result<CommandConnected, ClientError> {
    let lost = |error: std::io::Error| ClientError::Lost(error.to_string());
    let mut out = BytesMut::new();
    let connect = CommandConnect {
        client_version: concat!("magnetar-", env!("CARGO_PKG_VERSION")).to_owned(),
        protocol_version: Some(PROTOCOL_VERSION),
        auth_method_name: auth.auth_method_name,
        auth_data: auth.auth_data,
        proxy_to_broker_url: proxied_broker.map(str::to_owned),
        ..Default::default()
    };
    frame::encode(Command::Connect(Box::new(connect)), &mut out);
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
                    2 => shared.queue(|out| frame::encode(Command::Ping(CommandPing {}), out)),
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
