//! Authenticates callers and checks their permissions. Access is denied by default.

pub mod audit;

pub use magnetar_broker_core::access::{Caller, Login, Scope, Subscriptions};

pub use crate::frozen::{Access, Denied, Permission};
