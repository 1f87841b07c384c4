//! Runs the controller on Kubernetes: it restarts outdated pods, grows volumes, and scales StatefulSets.
//!
//! `magnetar controller` runs the [`ControlLoop`], and `magnetar credentials` uses the [`Api`]. This module must never decide
//! how many servers a pool needs, or whether a bookie is drained; `magnetar_controller` does that.

mod api;
mod backend;
mod control_loop;
mod objects;
mod quantity;
mod rollout;
mod sets;
mod take_over;
mod volumes;

pub(crate) use api::has_status;
pub use api::{API_SERVER, Api, SERVICE_ACCOUNT_DIR};
pub use control_loop::ControlLoop;
pub use take_over::TakeOver;
