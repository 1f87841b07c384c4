//! Translates between the broker's errors and values and their representation in the Pulsar protocol.

pub(crate) mod codes;
pub(crate) mod error;
pub(crate) mod server_errors;
pub(crate) mod values;
