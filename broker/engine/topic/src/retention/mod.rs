//! Decides which messages a topic keeps, and whether the topic itself may be deleted. No IO.
//!
//! A topic in memory and the maintenance of unloaded topics both collect [`Facts`] and call [`decide`]. This module must
//! never know how a protocol stores its positions, or how a ledger is deleted. `docs/reference/retention.md` has the rules
//! as a table.

mod oldest;
mod record;
mod rules;
#[cfg(test)]
mod tests;

pub(crate) use self::oldest::COMPACTION_READER;
pub use oldest::OldestMessage;
pub use record::{ReaderChange, ReaderKind, Role, TopicRecord};
pub use rules::{Decision, Facts, Keeper, Reader, decide, decide_for_one, groups_hold};
