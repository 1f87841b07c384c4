//! Keeps closed ledgers as objects in an object store, and reads them from there.
//!
//! A managed ledger decides when its ledgers are uploaded and released, and records each step. This module moves
//! the bytes. Only [`sweep`] and the pruning of backups may delete an object.

mod cache;
mod format;
mod inventory;
mod memory;
mod object;
mod plan;
mod read;
mod store;
mod tier;
mod tombstones;
mod upload;

pub use inventory::{Inventory, object_key};
pub use memory::MemoryObjects;
pub use object::damage_notice;
pub(crate) use object::{
    BookieCopy, ObjectRef, Shape, is_borrowed, is_complete, is_released, needs_backup, topic_hash,
};
pub use plan::OffloadPolicy;
pub(crate) use plan::plan;
pub use store::{Attributes, ObjectError, ObjectStore, Store, StoreHealth, StoreInfo, Upload};
pub use tier::{Tier, TierSettings};
pub(crate) use tombstones::tombstone;
pub use tombstones::{SweepError, TOMBSTONES, sweep};
pub(crate) use upload::Source;
