//! Authenticates callers and checks their permissions. Access is denied by default.

pub mod audit;

pub use magnetar_broker_core::access::{Access, Caller, Denied, Login, Permission, Scope, Subscriptions};
