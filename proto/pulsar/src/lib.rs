//! Pulsar's binary protocol and the layout of what it stores: frames, commands, entries, message metadata,
//! batches.
//!
//! Called by the broker, by our client, and by readers of entries. It must never know about sessions: which
//! command is allowed when, and what an id refers to, is the caller's business.
//!
//! This crate is internal. Programs use it as `magnetar_proto::pulsar`.
#![warn(missing_docs)]

pub mod batch;
pub mod command;
mod compat;
pub mod entry;
pub mod frame;
pub mod message;
pub mod stamp;

pub use command::Command;
#[expect(deprecated, reason = "released path")]
pub use compat::base64;

/// Generated from `schema/pulsar.proto`. Required fields that a peer left out decode to their default value.
#[expect(missing_docs, reason = "generated; the schema says what there is to say")]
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

/// Generated from `schema/managed_ledger.proto`: what managed ledgers and cursors persist.
#[expect(missing_docs, reason = "generated; the schema says what there is to say")]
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
