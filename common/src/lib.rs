//! Provides what all roles share: the metadata store, names, and traits for the clock, randomness, the
//! network and files.
//!
//! The bookie, the ledger client, the broker and the binary use this crate. It contains no protocol logic and
//! no policy.
#![warn(missing_docs)]

pub mod address;
#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod bookie_check;
#[doc(hidden)]
pub mod bookie_request;
pub mod bookies;
pub mod budget;
pub mod bundles;
pub mod clock;
pub mod cluster;
#[doc(hidden)]
pub mod collections;
#[doc(hidden)]
pub mod crash_points;
mod environment;
#[doc(hidden)]
pub mod format_version;
#[doc(hidden)]
pub mod guards;
pub mod identity;
mod key_files;
pub mod layout;
#[doc(hidden)]
pub mod ledger_id_ranges;
#[doc(hidden)]
pub mod ledger_scan;
#[doc(hidden)]
pub mod local_damage;
pub mod memory;
pub mod metadata;
pub mod net;
pub mod open_files;
pub mod random;
pub mod rate_limiter;
mod reloaded;
#[doc(hidden)]
pub mod restore_mode;
pub mod runtime;
pub mod shutdown;
#[doc(hidden)]
pub mod sizes;
pub mod storage;
pub mod telemetry;
pub mod text;
pub mod topic_name;
mod unwind_safety;
pub mod usage;
#[doc(hidden)]
pub mod version;

pub use environment::Environment;
/// Makes an `async fn` return a boxed future, so that its body is compiled once, in its own crate.
///
/// The body of a plain `async fn` is compiled like generic code: again in every crate that awaits it, together with
/// everything that it awaits or spawns. Use this attribute on a large function that other crates call. Each call
/// allocates, so do not use it on the path of a message. Leave the lifetimes of the parameters unnamed.
///
/// The attribute is for this workspace only, and is not part of the released interface.
#[doc(hidden)]
pub use magnetar_boxed::boxed;
pub use magnetar_proto_base::ids;
