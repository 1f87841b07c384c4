//! Provides what all roles share: the metadata store, names, and traits for the clock, randomness, the
//! network and files.
//!
//! The bookie, the ledger client, the broker and the binary use this crate. It contains no protocol logic and
//! no policy.

pub mod address;
pub mod backoff;
pub mod bookie_check;
pub mod bookie_request;
pub mod bookies;
pub mod budget;
pub mod bundles;
pub mod clock;
pub mod cluster;
pub mod collections;
pub mod crash_points;
mod environment;
pub mod format_version;
pub mod guards;
pub mod identity;
mod key_files;
pub mod key_scan;
pub mod layout;
pub mod ledger_id_ranges;
pub mod ledger_scan;
pub mod local_damage;
pub mod memory;
pub mod metadata;
pub mod migration;
pub mod net;
pub mod open_files;
pub mod pools;
pub mod random;
pub mod rate_limiter;
mod reloaded;
pub mod restore_mode;
pub mod runtime;
pub mod shutdown;
pub mod sizes;
pub mod storage;
pub mod telemetry;
pub mod text;
pub mod topic_name;
pub mod usage;
pub mod version;

pub use environment::Environment;
/// Spares rustc the repeated proof that a large, widely shared struct is `Send` and `Sync`.
pub use magnetar_boxed::ThreadSafe;
/// Makes an `async fn` return a boxed future, so that its body is compiled once, in its own crate.
///
/// The body of a plain `async fn` is compiled like generic code: again in every crate that awaits it, together with
/// everything that it awaits or spawns. Use this attribute on a large function that other crates call. Each call
/// allocates, so do not use it on the path of a message. Leave the lifetimes of the parameters unnamed.
///
pub use magnetar_boxed::boxed;
pub use magnetar_proto_base::ids;
