//! Implements the replicated ledger: an append-only sequence of entries with one writer, stored on a quorum
//! of bookies.
//!
//! The broker uses this crate for every topic and cursor. The crate must never interpret payloads. The
//! replication protocol (quorums, fencing, recovery, ensemble changes) is implemented as sans-IO state
//! machines in [`protocol`]; the other modules connect them to sockets, the metadata store and the clock. The
//! client works with any bookie that supports version 2 of BookKeeper's wire protocol.

mod bad_replicas;
mod client;
mod config;
mod connection;
mod contacts;
mod draft;
mod ensemble_change;
mod error;
mod fence_check;
pub mod guards;
mod health;
mod ids;
mod info;
mod last_segment;
mod ledger_end;
mod locality;
mod metadata;
pub mod placement;
mod pool;
pub mod protocol;
mod reader;
mod recovery;
mod reopening;
mod repeated_payload;
mod replicas;
pub mod replication;
pub mod restore;
mod reused_ids;
mod sending;
mod view;
mod writer;

pub use bad_replicas::{BadReplica, BadReplicaReport};
pub use client::{Client, LedgerOptions};
pub use config::ClientConfig;
pub use contacts::{Contacts, Reach};
pub use draft::Draft;
pub use error::{AppendError, LedgerError};
pub use info::DiskSpace;
pub use ledger_end::LedgerEnd;
pub use locality::BytesByRack;
pub use reader::Reader;
pub use writer::{ClosedLedger, Event, Writer};
