//! Writes the audit log: one line per change, with the caller, the caller's address, and the values before
//! and after.

pub use magnetar_broker_core::access::audit::log;
