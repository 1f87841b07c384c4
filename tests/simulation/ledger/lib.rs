//! Simulates the replicated ledger deterministically, in one thread and from one seed. Writers, recoveries
//! and readers run against bookies, a metadata store and disks that fail in every way that the design must
//! survive, while a checker verifies the invariants.
//!
//! `tests.rs`, which is part of the `faults` test executable, and `bench sim` use this crate. It must never
//! read the machine's clock or random source, and must not reimplement decisions of production code. It steps
//! the state machines of `magnetar_ledger::protocol`, and its bookies are `magnetar_bookie`'s storage engine
//! on in-memory files.
//!
//! **Why a plain event queue** instead of turmoil, madsim or tokio with paused time: the protocol and the
//! engine take events and return actions, so nothing has to be intercepted. A run is exactly repeatable,
//! whereas tokio's `select!` and `watch` use their own random source. It takes milliseconds, without the cost
//! of tasks and simulated sockets. It can also drop, duplicate and reorder single messages, which simulated
//! TCP cannot.
//!
//! The drawback is that the async shells around the state machines (sockets, connection pools, waiting) are
//! not simulated. They are tested over real sockets in `magnetar-ledger` and with real processes in `chaos`.
//! Their own logic is kept small enough for [`actor`] to replicate it.
//!
//! In the simulation, a message is delayed, duplicated or dropped. A crash keeps, loses or tears unsynced
//! writes. Time advances only between events.

mod actor;
mod checker;
mod contract;
mod defect;
mod faults;
mod host;
mod messages;
mod model;
mod outside;
mod plan;
mod queue;
mod runner;
mod store;
mod world;

pub use defect::Defect;
pub use model::{Explored, Model, explore};
pub use runner::{Campaign, replay_command, replay_line};
pub use world::{Outcome, Tally, run};
