//! Encodes and decodes the frames of AMQP 0-9-1, in RabbitMQ's dialect.
//!
//! The broker's AMQP handler calls this crate. Methods and field tables come from `amq-protocol`, which limits
//! their nesting to 64 levels. Bodies and properties stay slices of the input. This crate must never do IO or know
//! what a method means.

pub mod frame;
pub mod properties;
pub mod table;
#[cfg(test)]
mod tests;

pub use amq_protocol::protocol::{
    AMQPClass as Method, basic, channel, confirm, connection, exchange, queue, tx,
};
pub use amq_protocol::types::{AMQPValue as Value, FieldTable as Table, ShortString};

/// The error for input that does not follow the protocol's grammar. It names the part that could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not decode {0}")]
pub struct Malformed(pub &'static str);
