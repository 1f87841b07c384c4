//! Exchanges JSON messages over one WebSocket, and ends it when its client is gone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use magnetar_broker_core::clients::Metered;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Evicted, Payer, RequestCharge, Session, Unsent};
use magnetar_broker_topic::Timer;
use serde_json::Value;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::CapacityError;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::intake::Charged;

/// Time without a frame from the client after which it is pinged. Proxies then keep the connection open.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// Time after which a client that neither sends nor reads is disconnected. Pulsar has the same default.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout for the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const BUFFER_BYTES: usize = 8 << 10;

/// Size of the frames of a long message. The library copies each frame into a buffer that never shrinks.
const FRAME_BYTES_MAX: usize = 32 << 10;

/// Maximum length of the reason in a close frame (RFC 6455).
const REASON_BYTES_MAX: usize = 123;

/// The reason why a socket closes.
#[derive(Debug)]
pub(super) enum Closed {
    /// The client has closed the socket, or does not respond.
    ByClient,
    /// The client has broken a rule, and would fail again.
    Refused(String),
    /// The client has begun a message of at least this size.
    TooLarge(usize),
    /// The client should connect again.
    Failed(String),
}

impl From<Error> for Closed {
    fn from(error: Error) -> Self {
        match error {
            Error::Capacity(CapacityError::MessageTooLong { size, .. }) => Closed::TooLarge(size),
            Error::Utf8(_) => Closed::Refused(error.to_string()),
            _ => Closed::ByClient,
        }
    }
}

/// A message from the client, with the charge for its memory.
pub(super) struct Received {
    pub(super) bytes: Bytes,
    pub(super) charge: Option<Arc<RequestCharge>>,
}

pub(super) struct Socket {
    pub(super) service: Arc<BrokerService>,
    stream: WebSocketStream<Charged<Metered<TokioIo<Upgraded>>>>,
    unsent: Unsent,
    timer: Timer,
    /// The time of the client's last frame, and that of the next ping.
    heard_at: Duration,
    ping_at: Duration,
}

impl Socket {
    pub(super) async fn new(
        service: &Arc<BrokerService>,
        session: &Session,
        connection: Metered<TokioIo<Upgraded>>,
        payer: Payer,
        bytes_max: usize,
    ) -> Self {
        let connection = Charged::new(connection, service.sessions.request_memory.clone(), payer);
        let config =
            WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES);
        let config = config.max_message_size(Some(bytes_max)).max_frame_size(Some(bytes_max));
        let now = service.clock.now();
        let evicted = connection.evicted.clone();
        Socket {
            unsent: session.unsent(move || evicted.trigger()),
            service: Arc::clone(service),
            stream: WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await,
            timer: Timer::new(service.clock.clone()),
            heard_at: now,
            ping_at: now + PING_INTERVAL,
        }
    }

    /// Returns the client's next message. Cancel-safe.
    pub(super) async fn receive(&mut self) -> Result<Received, Closed> {
        let evicted = self.stream.get_ref().evicted.clone();
        loop {
            self.timer.set(Some(self.ping_at));
            let message = tokio::select! {
                biased;
                () = evicted.triggered() => return Err(Closed::Failed(Evicted.to_string())),
                message = self.stream.next() => message.ok_or(Closed::ByClient)??,
                () = self.timer.expired() => {
                    self.ping().await?;
                    continue;
                }
            };
            self.heard_at = self.service.clock.now();
            match message {
                Message::Text(_) | Message::Binary(_) => {
                    return Ok(Received {
                        bytes: message.into_data(),
                        charge: self.stream.get_mut().finish(),
                    });
                }
                Message::Close(_) => return Err(Closed::ByClient),
                // A control frame can arrive between the fragments of a message, so the accounting goes on.
                control => self.stream.get_mut().discount(control.len()),
            }
        }
    }

    async fn ping(&mut self) -> Result<(), Closed> {
        let now = self.service.clock.now();
        self.ping_at = now + PING_INTERVAL;
        if now > self.heard_at + IDLE_TIMEOUT {
            return Err(Closed::ByClient);
        }
        if now >= self.heard_at + PING_INTERVAL {
            self.write(Message::Ping(Bytes::new())).await
        } else {
            Ok(())
        }
    }

    /// Sends a message, and waits while the client does not read.
    pub(super) async fn send(&mut self, message: &Value) -> Result<(), Closed> {
        let mut text = Bytes::from(message.to_string());
        // The caller holds the value, and the entry from which it was made.
        let held_bytes = 3 * text.len();
        let mut kind = Data::Text;
        while !text.is_empty() {
            self.unsent.set(held_bytes + text.len());
            let part = text.split_to(text.len().min(FRAME_BYTES_MAX));
            self.write(Message::Frame(Frame::message(part, OpCode::Data(kind), text.is_empty()))).await?;
            kind = Data::Continue;
        }
        self.unsent.set(0);
        Ok(())
    }

    async fn write(&mut self, message: Message) -> Result<(), Closed> {
        let clock = &self.service.clock;
        let evicted = self.stream.get_ref().evicted.clone();
        tokio::select! {
            biased;
            sent = self.stream.send(message) => Ok(sent?),
            () = evicted.triggered() => Err(Closed::ByClient),
            () = async { clock.sleep(IDLE_TIMEOUT).await } => Err(Closed::ByClient),
        }
    }

    pub(super) async fn close(mut self, closed: Closed) {
        self.unsent.set(0);
        let (code, reason) = match closed {
            Closed::ByClient => (CloseCode::Normal, String::new()),
            Closed::Refused(reason) => (CloseCode::Policy, reason),
            Closed::TooLarge(_) => (CloseCode::Size, "the message is larger than the broker accepts".into()),
            Closed::Failed(reason) => (CloseCode::Again, reason),
        };
        if code != CloseCode::Normal {
            self.service.meters.count_error("websocket", code);
        }
        let frame =
            CloseFrame { code, reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into() };
        let handshake = async {
            // An error means that the client is gone.
            _ = self.stream.close(Some(frame)).await;
            while let Some(Ok(_)) = self.stream.next().await {}
        };
        tokio::select! {
            () = handshake => {}
            () = self.service.clock.sleep(CLOSE_TIMEOUT) => {}
        }
    }
}
