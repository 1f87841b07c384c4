//! Encodes and decodes OpenWire, the protocol of ActiveMQ Classic's clients, in its versions 9 to 12.
//!
//! The broker's handler and the tests call [`frame`]. Only the loose encoding without a cache is implemented, because a client
//! uses the others only if the broker agrees. This crate must never do IO, or decode the body of an object message.

pub mod commands;
mod field;
pub mod frame;
pub mod ids;
pub mod message;
pub mod values;

pub use self::commands::Command;
pub use self::field::{Absent, Malformed, Throwable};
pub use self::message::{Message, MessageKind};
pub use self::values::{Map, Value};

/// The lowest version that this crate reads and writes.
pub const VERSION_MIN: i32 = 9;
/// The highest version. For a client, it differs from versions 10 and 11 in nothing.
pub const VERSION_MAX: i32 = 12;
