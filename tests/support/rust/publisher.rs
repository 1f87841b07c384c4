//! Provides a producer that behaves like the official clients and records every receipt and error.
//!
//! The producer looks up its topic and publishes numbered messages at a steady rate. After any error it
//! repeats the lookup, with an exponential backoff from 100 ms, and resends all messages without a receipt in
//! order. If CLOSE_PRODUCER names the topic's next broker, it connects there at once without a lookup, as the
//! Java, C++ and Go clients do (PIP-307). [`crate::checker`] verifies the outcome afterwards.

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_pulsar::api::{
    CommandConnect, CommandLookupTopic, CommandProducer, CommandSend, CommandSendReceipt, MessageMetadata,
    command_lookup_topic_response::LookupType,
};
use magnetar_proto_pulsar::{Command, entry, frame};
use magnetar_test_history::{Entry, Event, Message, Position};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Timeout for one connection attempt or one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of messages without a receipt. The producer waits when it is reached.
const WINDOW: usize = 1_000;
/// The producer id. It can be constant because each producer has its own connection.
const PRODUCER: u64 = 1;
const REDIRECTS_MAX: usize = 20;

/// A producer's record of its sends, receipts and errors.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// The message number and arrival time of each receipt, in order of arrival.
    pub receipts: Vec<(u64, Duration)>,
    /// Number of distinct messages sent. All numbers below this one were sent at least once.
    pub sent: u64,
    /// The time and text of each error that made the producer reconnect.
    pub errors: Vec<(Duration, String)>,
    /// The sends and receipts, for [`crate::checker::check`].
    pub history: Vec<Entry>,
}

/// Returns the name of a numbered message in a history with one producer.
pub fn message(number: u64) -> Message {
    Message { producer: 0, number }
}

/// Returns the event that a numbered message is sent for the first time.
pub fn sent(number: u64) -> Event {
    Event::Sent {
        message: message(number),
        key: String::new(),
        bytes: 0,
        is_tombstone: false,
        not_before: None,
    }
}

/// Returns the event for a receipt. The receipt of a duplicate has no position.
pub fn stored(number: u64, receipt: &CommandSendReceipt) -> Event {
    let id = receipt.message_id.as_ref().filter(|id| id.ledger_id != u64::MAX);
    let position = id.map(|id| Position::Entry { ledger: id.ledger_id, entry: id.entry_id, index: 0 });
    Event::Stored { message: message(number), partition: 0, position }
}

impl Log {
    /// Returns the longest gap between two receipts that overlaps the period from `from` to `to`.
    pub fn longest_gap(&self, from: Duration, to: Duration) -> Duration {
        let times: Vec<Duration> = self.receipts.iter().map(|(_, at)| *at).collect();
        let pairs = times.windows(2).filter(|pair| pair[1] >= from && pair[0] <= to);
        pairs.map(|pair| pair[1] - pair[0]).max().unwrap_or(Duration::MAX)
    }
}

/// A running producer.
pub struct Publisher {
    pub topic: String,
    log: Arc<Mutex<Log>>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Publisher {
    /// Starts publishing `rate` messages per second. `addresses` are the brokers of the service URL.
    pub fn start(clock: Arc<SystemClock>, addresses: Vec<String>, topic: String, rate: u32) -> Self {
        let log = Arc::<Mutex<Log>>::default();
        let stop = Arc::<AtomicBool>::default();
        let state = State {
            clock,
            addresses,
            topic: topic.clone(),
            pause: Duration::from_secs(1) / rate,
            log: log.clone(),
            stop: stop.clone(),
            next: 0,
            pending: VecDeque::new(),
            epoch: 0,
            tries: 0,
            assigned: None,
        };
        Self { topic, log, stop, task: tokio::spawn(state.run()) }
    }

    /// Returns a copy of the record so far.
    pub fn log(&self) -> Log {
        locked(&self.log).clone()
    }

    /// Returns the number of receipts so far.
    pub fn receipts(&self) -> usize {
        locked(&self.log).receipts.len()
    }

    /// Stops sending, waits for the outstanding receipts and returns the record.
    pub async fn finish(mut self) -> Result<Log> {
        self.stop.store(true, Ordering::Release);
        if tokio::time::timeout(RESPONSE_TIMEOUT * 2, &mut self.task).await.is_err() {
            bail!("{} never got its last receipts: {:?}", self.topic, locked(&self.log).errors.last());
        }
        Ok(self.log())
    }
}

fn locked(log: &Mutex<Log>) -> MutexGuard<'_, Log> {
    log.lock().expect("no thread panics while it holds the producer's record")
}

struct State {
    clock: Arc<SystemClock>,
    addresses: Vec<String>,
    topic: String,
    pause: Duration,
    log: Arc<Mutex<Log>>,
    stop: Arc<AtomicBool>,
    next: u64,
    pending: VecDeque<u64>,
    epoch: u64,
    tries: usize,
    /// The address of the next broker, if the previous one named it in CLOSE_PRODUCER.
    assigned: Option<String>,
}

impl State {
    async fn run(mut self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let before = locked(&self.log).receipts.len();
            match self.publish().await {
                Ok(()) => return,
                Err(error) => locked(&self.log).errors.push((self.clock.now(), format!("{error:#}"))),
            }
            self.tries += 1;
            if locked(&self.log).receipts.len() > before {
                backoff = BACKOFF_MIN;
            }
            if self.assigned.is_some() {
                continue;
            }
            self.clock.sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Connects and publishes. Returns `Ok` once a stop was requested and every message has a receipt.
    async fn publish(&mut self) -> Result<()> {
        let mut connection = match self.assigned.take() {
            Some(address) => Connection::connect(&address).await?,
            None => {
                let address = &self.addresses[self.tries % self.addresses.len()];
                let (connection, _) = Connection::connect_to_owner(address, &self.topic).await?;
                connection
            }
        };
        self.epoch += 1;
        let command = CommandProducer {
            topic: self.topic.clone(),
            producer_id: PRODUCER,
            request_id: 1,
            producer_name: Some(format!("publisher of {}", self.topic)),
            epoch: Some(self.epoch),
            ..Default::default()
        };
        connection.open_producer(command).await?;
        for number in &self.pending {
            connection.publish(PRODUCER, *number).await?;
        }
        let mut due = self.clock.now();
        loop {
            let stopping = self.stop.load(Ordering::Acquire);
            if stopping && self.pending.is_empty() {
                return Ok(());
            }
            let wait = due.saturating_sub(self.clock.now());
            let may_send = !stopping && self.pending.len() < WINDOW;
            let tick = if may_send { wait } else { RESPONSE_TIMEOUT.min(Duration::from_millis(100)) };
            tokio::select! {
                frame = connection.receive() => self.on_frame(&mut connection, frame?.command).await?,
                () = self.clock.sleep(tick) => if may_send {
                    due += self.pause;
                    let number = self.next;
                    self.next += 1;
                    self.pending.push_back(number);
                    locked(&self.log).sent = self.next;
                    self.record(sent(number));
                    connection.publish(PRODUCER, number).await?;
                },
            }
        }
    }

    fn record(&self, event: Event) {
        locked(&self.log).history.push((self.clock.now(), event));
    }

    async fn on_frame(&mut self, connection: &mut Connection, command: Command) -> Result<()> {
        match command {
            Command::SendReceipt(receipt) => match self.pending.front() {
                Some(first) if *first == receipt.sequence_id => {
                    self.pending.pop_front();
                    locked(&self.log).receipts.push((receipt.sequence_id, self.clock.now()));
                    self.record(stored(receipt.sequence_id, &receipt));
                }
                // This is a duplicate receipt for a message that was resent.
                Some(first) if *first > receipt.sequence_id => {}
                first => bail!("received a receipt for {}, but expected {first:?}", receipt.sequence_id),
            },
            Command::SendError(error) => bail!("SEND_ERROR {}", error.message),
            Command::CloseProducer(close) => {
                let next = close.assigned_broker_service_url;
                self.assigned = next.map(|url| url.trim_start_matches("pulsar://").to_owned());
                bail!("CLOSE_PRODUCER, next {:?}", self.assigned);
            }
            Command::Ping(_) => connection.send(Command::Pong(Default::default())).await?,
            _ => {}
        }
        Ok(())
    }
}

/// An async connection to a broker, with timeouts for connecting and receiving.
pub struct Connection {
    stream: TcpStream,
    received: BytesMut,
    decoder: frame::Decoder,
}

impl Connection {
    /// Connects and performs the handshake.
    pub async fn connect(address: &str) -> Result<Self> {
        let stream = tokio::time::timeout(RESPONSE_TIMEOUT, TcpStream::connect(address)).await;
        let stream = stream.context("connect")?.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        let decoder = frame::Decoder::new(frame::MAX_MESSAGE_SIZE + frame::FRAME_PADDING);
        let mut connection = Self { stream, received: BytesMut::new(), decoder };
        let connect = CommandConnect {
            client_version: "magnetar-tests".into(),
            protocol_version: Some(21),
            ..Default::default()
        };
        connection.send(connect).await?;
        match connection.receive().await?.command {
            Command::Connected(_) => Ok(connection),
            other => bail!("expected CONNECTED, but received {other:?}"),
        }
    }

    /// Looks up a topic, starting at the broker at `address`. Returns a connection to its owner, and the owner's
    /// `host:port`.
    pub async fn connect_to_owner(address: &str, topic: &str) -> Result<(Self, String)> {
        let (owner, connection) = Self::find_owner(address, topic).await?;
        match connection {
            Some(connection) => Ok((connection, owner)),
            None => Ok((Self::connect(&owner).await?, owner)),
        }
    }

    /// Follows the redirects of a lookup. Returns the owner's `host:port`, and the last connection if it leads to the
    /// owner.
    pub(crate) async fn find_owner(address: &str, topic: &str) -> Result<(String, Option<Self>)> {
        let mut address = address.to_owned();
        let mut authoritative = false;
        for _ in 0..REDIRECTS_MAX {
            let mut connection = Self::connect(&address).await?;
            let (owner, kind, decided) = connection.lookup(topic, authoritative).await?;
            if kind == LookupType::Connect {
                let is_here = owner == address;
                return Ok((owner, is_here.then_some(connection)));
            }
            address = owner;
            authoritative = decided;
        }
        bail!("too many lookup redirects")
    }

    /// Sends one lookup. Returns the `host:port` in the response, whether it is the owner or a redirect, and
    /// the `authoritative` flag for the next lookup.
    pub async fn lookup(&mut self, topic: &str, authoritative: bool) -> Result<(String, LookupType, bool)> {
        self.send(CommandLookupTopic {
            topic: topic.to_owned(),
            request_id: 1,
            authoritative: Some(authoritative),
            ..Default::default()
        })
        .await?;
        loop {
            match self.receive().await?.command {
                Command::LookupTopicResponse(answer) => {
                    if answer.response() == LookupType::Failed {
                        bail!("lookup: {}", answer.message());
                    }
                    let url = answer.broker_service_url().trim_start_matches("pulsar://").to_owned();
                    return Ok((url, answer.response(), answer.authoritative()));
                }
                Command::Ping(_) => self.send(Command::Pong(Default::default())).await?,
                _ => {}
            }
        }
    }

    /// Sends a command without a payload.
    pub async fn send(&mut self, command: impl Into<Command>) -> Result<()> {
        let mut out = BytesMut::new();
        frame::encode(command.into(), &mut out);
        self.stream.write_all(&out).await.context("write to the broker")
    }

    /// Sends PRODUCER and waits for PRODUCER_SUCCESS.
    pub async fn open_producer(&mut self, command: CommandProducer) -> Result<()> {
        self.send(command).await?;
        loop {
            match self.receive().await?.command {
                Command::ProducerSuccess(_) => return Ok(()),
                Command::Error(error) => bail!("PRODUCER: {}", error.message),
                Command::Ping(_) => self.send(Command::Pong(Default::default())).await?,
                _ => {}
            }
        }
    }

    /// Sends a message whose sequence id and payload are `number`.
    pub async fn publish(&mut self, producer_id: u64, number: u64) -> Result<()> {
        let metadata = MessageMetadata {
            producer_name: "publisher".into(),
            sequence_id: number,
            publish_time: 1,
            ..Default::default()
        };
        self.publish_message(producer_id, &metadata, &number.to_be_bytes()).await
    }

    /// Sends an unbatched message.
    pub async fn publish_message(
        &mut self,
        producer_id: u64,
        metadata: &MessageMetadata,
        payload: &[u8],
    ) -> Result<()> {
        let sequence_id = metadata.sequence_id;
        let entry = entry::build(metadata, payload);
        let mut out = BytesMut::new();
        let command = Command::Send(CommandSend { producer_id, sequence_id, ..Default::default() });
        frame::encode_with_payload(command, entry.len(), &mut out);
        out.extend_from_slice(&entry);
        self.stream.write_all(&out).await.context("write to the broker")
    }

    /// Receives the next frame. Cancel-safe.
    pub async fn receive(&mut self) -> Result<frame::Frame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.received)? {
                return Ok(frame);
            }
            let read = tokio::time::timeout(RESPONSE_TIMEOUT, self.stream.read_buf(&mut self.received)).await;
            if read.context("timed out waiting for the broker")?.context("read from the broker")? == 0 {
                bail!("closed by the broker");
            }
        }
    }
}
