//! Runs a whole broker and its bookie in a test's own thread, with the network, the disk and the clock in memory.
//!
//! The tests of the protocol crates send frames over a [`Wire`] and check the answers. They are plain functions: the
//! broker runs only while a test waits for it, and the clock jumps to the next timer when nothing else can happen.
//! This crate must never know a protocol's frames, except for the HTTP of the admin API.

mod broker;
mod clock;
mod http;
mod process;
mod wire;

pub use broker::{Port, TestBroker};
pub use http::Response;
pub use wire::Wire;
