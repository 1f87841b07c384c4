//! Encodes and decodes Pulsar's binary protocol and storage formats: frames, commands, entries, message
//! metadata and batches.
//!
//! The broker, Magnetar's client and readers of stored entries use this crate. It must never do IO. The
//! codecs track no session state; only [`client`] knows what the ids on a connection refer to.

pub mod batch;
pub mod client;
pub mod command;
pub mod entry;
pub mod frame;
pub mod message;
pub mod stamp;
pub mod transaction_stamp;

pub use command::Command;

/// The protocol messages, generated from `schema/pulsar.proto`. A required field that a peer omitted decodes
/// to its default value.
#[allow(
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    unused_qualifications,
    rustdoc::all,
    reason = "generated"
)]
pub mod api {
    include!(concat!(env!("OUT_DIR"), "/magnetar.pulsar.rs"));
}

/// The records that managed ledgers and cursors persist, generated from `schema/managed_ledger.proto`.
#[allow(
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    unused_qualifications,
    rustdoc::all,
    reason = "generated"
)]
pub mod managed_ledger {
    include!(concat!(env!("OUT_DIR"), "/magnetar.managed_ledger.rs"));
}
