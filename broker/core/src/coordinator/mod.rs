//! Runs coordinators: state machines whose state is stored in a sharded, compacted system topic.
//!
//! A protocol defines a [`StateMachine`] and a [`StateTopic`](crate::state_topic::StateTopic), and sends its requests through
//! [`Coordinators`]. The broker that serves a shard replays it into the state machine, and responds to a
//! request only when every record before the response is durable. This module must never interpret the
//! records, the requests or the responses.
//!
//! The number of shards can be raised. A name, such as that of a group, then stays where it has state, and only new names
//! use the new shards. `scope.rs` explains why no name has state in two shards.

mod growth;
mod handle;
mod locating;
mod machine;
mod scope;
mod shards;
mod task;
#[cfg(test)]
mod tests;

pub use growth::{GrowCoordinators, raise};
pub use handle::{Coordinator, Unavailable};
pub use locating::{Question, SERVES};
pub use machine::{Outbox, StateMachine, UnknownRecord};
pub use shards::Coordinators;
