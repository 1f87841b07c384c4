//! The check point: who is calling, and whether they may do what they ask for. The default is no.

pub mod audit;

pub use magnetar_broker_core::access::{Access, Caller, Denied, Login, Permission, Scope, Subscriptions};
