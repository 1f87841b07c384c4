//! Converts the entries of a queue to the forms in which clients receive them. No IO.
//!
//! The queue's task calls this module. AMQP's form of an entry is stored data, so every broker that serves queues reads it,
//! whichever ports it has. This module must never know a connection or its frames.

pub mod amqp;
pub mod deaths;
pub mod neutral;

use crate::contract::Message;

/// The messages of an entry, in the form that a client has asked for.
pub(crate) struct Decoded {
    pub(crate) messages: Vec<Message>,
    /// The time until which the publisher has postponed the messages, in ms since 1970, or 0.
    pub(crate) deliver_at_ms: u64,
    /// Whether a queue has given the message up since a client last published it.
    pub(crate) is_dead_letter: bool,
}

/// A fact about one delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mark {
    FailedAttempts(u32),
    StreamOffset(u64),
}
