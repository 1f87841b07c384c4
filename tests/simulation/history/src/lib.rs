//! Checks what clients observed against Magnetar's guarantees.
//!
//! The simulation and the tests that kill real processes describe their clients in a [`Workload`], record an
//! [`Event`] for everything that those clients do and see, and pass both to [`check`]. This crate knows nothing about
//! wire protocols or about how a cluster works.

mod check;
mod event;
mod rule;
mod workload;

pub use check::check;
pub use event::{
    Change, Entry, Event, Limit, Message, Outcome, Position, Register, RequestId, Scope, Session, Transaction,
};
pub use rule::{Rule, Violation};
pub use workload::{
    ClientId, Compaction, Duplicates, Options, Order, Producer, Reader, Retention, Source, Topic, TopicId,
    Workload,
};
