//! Frames the packets of a tunnel, and notices when the other broker has gone silent.
//!
//! A packet is a count of parts as one byte, their sizes as four bytes each, and the parts. The first part is JSON, and
//! the others are its payloads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Stream;
use serde::{Deserialize, Serialize};

use crate::message::Message;
use crate::queue::{Command, Event, Reply};
use crate::socket::Socket;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals without a byte after which the other broker counts as gone.
const SILENT_INTERVALS_MAX: u32 = 6;
/// Maximum size of a packet. The largest message of any protocol fits.
const PACKET_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Packet {
    /// Opens a link to the queue with this name and id.
    Open {
        link: u64,
        namespace: String,
        name: String,
        id: u64,
    },
    Command {
        link: u64,
        command: Command,
    },
    Close {
        link: u64,
    },
    Event {
        link: u64,
        event: Event,
    },
    /// Asks the other broker to read a record again. It answers with [`Packet::Refreshed`].
    Refresh {
        number: u64,
        key: String,
    },
    Refreshed {
        number: u64,
    },
    /// Carries a direct reply.
    Reply {
        namespace: String,
        #[serde(skip)]
        message: Arc<Message>,
    },
    Ping,
}

enum Payload<'a> {
    None,
    Entry(&'a mut Bytes),
    Message(&'a mut Arc<Message>),
}

impl Packet {
    fn payload(&mut self) -> Payload<'_> {
        match self {
            Packet::Command { command: Command::Publish(publish), .. } => Payload::Entry(&mut publish.entry),
            Packet::Event {
                event:
                    Event::Delivered { delivery, .. }
                    | Event::Reply(Ok(Reply::Message { delivery: Some(delivery), .. })),
                ..
            } => Payload::Message(&mut delivery.message),
            Packet::Reply { message, .. } => Payload::Message(message),
            _ => Payload::None,
        }
    }
}

pub(super) struct Wire {
    socket: Socket,
    clock: SharedClock,
    tick: BoxFuture<'static, ()>,
    silent_intervals: u32,
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

impl Wire {
    pub(super) fn new(stream: Stream, clock: &SharedClock) -> Wire {
        Wire {
            socket: Socket::new(stream),
            clock: Arc::clone(clock),
            tick: clock.sleep(PING_INTERVAL),
            silent_intervals: 0,
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        self.socket.unsent_bytes() == 0
    }

    pub(super) fn send(&mut self, mut packet: Packet) {
        let mut parts =
            vec![Bytes::from(serde_json::to_vec(&packet).expect("a packet has only string keys"))];
        match packet.payload() {
            Payload::None => {}
            Payload::Entry(entry) => parts.push(entry.clone()),
            Payload::Message(message) => {
                let Message { exchange, routing_key, properties, body } = Message::clone(message);
                parts.extend([exchange.into(), routing_key.into(), properties, body]);
            }
        }
        self.socket.tail.put_u8(parts.len() as u8);
        parts.iter().for_each(|part| self.socket.tail.put_u32(part.len() as u32));
        parts.into_iter().for_each(|part| self.socket.put_payload(part));
    }

    /// Returns the next packet that has arrived in full.
    pub(super) fn receive(&mut self) -> io::Result<Option<Packet>> {
        let input = &mut self.socket.input;
        let Some(sizes) = input.first().and_then(|count| input.get(1..=4 * usize::from(*count))) else {
            return Ok(None);
        };
        let sizes = Vec::from_iter(sizes.chunks(4).map(|mut size| size.get_u32() as usize));
        let head_bytes = 1 + 4 * sizes.len();
        let bytes = head_bytes + sizes.iter().sum::<usize>();
        if bytes > PACKET_BYTES_MAX {
            return Err(invalid("a packet is too large"));
        }
        if input.len() < bytes {
            input.reserve(bytes - input.len());
            return Ok(None);
        }
        input.advance(head_bytes);
        let parts = Vec::from_iter(sizes.into_iter().map(|size| input.split_to(size).freeze()));
        let (json, payloads) = parts.split_first().ok_or_else(|| invalid("a packet is empty"))?;
        let mut packet: Packet = serde_json::from_slice(json).map_err(invalid)?;
        let short = |text: &Bytes| {
            String::from_utf8(text.to_vec()).ok().filter(|text| text.len() <= usize::from(u8::MAX))
        };
        match (packet.payload(), payloads) {
            (Payload::None, []) => {}
            (Payload::Entry(entry), [bytes]) => *entry = bytes.clone(),
            (Payload::Message(message), [exchange, routing_key, properties, body]) => {
                let (exchange, routing_key) =
                    short(exchange).zip(short(routing_key)).ok_or_else(|| invalid("a name is invalid"))?;
                *message = Arc::new(Message {
                    exchange,
                    routing_key,
                    properties: properties.clone(),
                    body: body.clone(),
                });
            }
            _ => return Err(invalid("a packet has the wrong number of parts")),
        }
        Ok(Some(packet))
    }

    /// Writes and reads until there is progress. Cancel-safe.
    pub(super) async fn exchange(&mut self) -> io::Result<()> {
        tokio::select! {
            biased;
            () = &mut self.tick => {}
            exchanged = self.socket.exchange(true) => return exchanged,
        }
        self.tick = self.clock.sleep(PING_INTERVAL);
        self.silent_intervals =
            if std::mem::take(&mut self.socket.has_read) { 0 } else { self.silent_intervals + 1 };
        if self.silent_intervals >= SILENT_INTERVALS_MAX {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if self.is_drained() {
            self.send(Packet::Ping);
        }
        Ok(())
    }

    /// Writes and reads what it can without waiting.
    pub(super) fn exchange_now(&mut self) -> io::Result<()> {
        self.exchange().now_or_never().unwrap_or(Ok(()))
    }
}
