//! Plans and follows the operations on bookies: drains, stops and rollouts.

pub mod drain_plan;
pub mod drain_progress;
