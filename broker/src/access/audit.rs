//! The audit log: one line for each change, with who asked for it from where, and what differs before and after.

pub use magnetar_broker_core::access::audit::log;
