//! Defines the packets of a tunnel. The first part of a packet is JSON, and the others are its payloads.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_core::service::tunnels::Wire;
use serde::{Deserialize, Serialize};

use crate::message::Message;
use crate::queue::{Command, Event, Reply, Resumption};

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Packet {
    /// Opens a link to the queue with this name and id.
    Open {
        link: u64,
        namespace: String,
        name: String,
        id: u64,
        #[serde(default)]
        resumption: Resumption,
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

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

impl Packet {
    pub(super) fn send_on(mut self, wire: &mut Wire) {
        let mut parts = vec![Bytes::from(serde_json::to_vec(&self).expect("a packet has only string keys"))];
        match self.payload() {
            Payload::None => {}
            Payload::Entry(entry) => parts.push(entry.clone()),
            Payload::Message(message) => {
                let Message { exchange, routing_key, properties, body } = Message::clone(message);
                parts.extend([exchange.into(), routing_key.into(), properties, body]);
            }
        }
        wire.send(parts);
    }

    /// Returns the next packet that has arrived in full.
    pub(super) fn receive(wire: &mut Wire) -> io::Result<Option<Packet>> {
        let Some(parts) = wire.receive()? else { return Ok(None) };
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
}
