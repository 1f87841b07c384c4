//! The storage server. A bookie stores ledger entries, never loses an entry that it has acknowledged, and
//! speaks the BookKeeper wire protocol. The `deploy` crate starts it; other crates reach it only over the
//! network. This crate must never know what entries mean, which broker owns a topic, or how many replicas of
//! an entry exist on other bookies.

mod body;
mod bookie;
mod cache;
mod checkpoint;
mod config;
mod control;
mod cookie;
mod engine;
mod entry_log;
mod error;
mod files;
pub mod fuzzing;
#[cfg(test)]
mod golden_tests;
pub mod guards;
mod identity;
mod index;
mod journal;
mod metrics;
pub mod offline;
mod registration;
mod restore_check;
mod server;
mod shards;
pub mod simulated;
#[cfg(test)]
mod testing;

/// Messages, client and server of the gRPC control service, generated from `bookie_control.proto`, which
/// documents them.
#[allow(unreachable_pub, unused_qualifications, clippy::all, reason = "generated")]
pub mod control_api {
    tonic::include_proto!("magnetar.bookie.control.v1");
}

pub use self::bookie::{Bookie, StartError};
pub use self::checkpoint::{FormatError as CheckpointFormatError, ReadError as CheckpointError};
pub use self::config::Config;
pub use self::engine::{Mode, ReadOnlyReason};
pub use self::entry_log::{FormatError as EntryLogFormatError, OpenError as EntryLogError};
pub use self::error::{FatalError, OpenError};
pub use self::identity::{IdentityError, InstanceId};
pub use self::journal::{JournalDevice, ReplayError};
