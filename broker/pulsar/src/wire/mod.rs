//! Translates between the broker's errors and values and their representation in the Pulsar protocol.

pub(crate) mod errors;
pub(crate) mod refusal;
pub(crate) mod values;
