//! Runs coordinators: state machines whose state is stored in a sharded, compacted system topic.
//!
//! A protocol defines a [`StateMachine`] and a [`StateTopic`](crate::state_topic::StateTopic), and sends its requests through
//! [`Coordinators`]. The broker that serves a shard replays it into the state machine, and responds to a
//! request only when every record before the response is durable. This module must never interpret the
//! records, the requests or the responses.

mod handle;
mod machine;
mod shards;
mod task;
#[cfg(test)]
mod tests;

pub use handle::{Coordinator, Unavailable};
pub use machine::{Outbox, StateMachine, UnknownRecord};
pub use shards::Coordinators;
