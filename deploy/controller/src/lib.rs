//! Sizes each pool's brokers and bookies from the cluster's own figures.
//!
//! `magnetar controller`, `magnetar local` and the simulation run a [`Controller`], each with its own [`Backend`]. This
//! crate must never know how a server is started, and must never depend on its memory for safety: it can be killed at any
//! moment, and finds an unfinished removal in the metadata store.

mod backend;
mod controller;
mod decide;
pub mod drain_facts;
mod figures;
mod obstacles;
mod reporter;
pub mod safe_to_stop;
pub mod transient_queues;

pub use backend::{Backend, Fleet, Group, Limits, Server, State, Volumes};
pub use controller::Controller;
