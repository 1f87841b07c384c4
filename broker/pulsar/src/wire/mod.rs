//! Translates the broker's errors and values into the protocol's, and back.

pub(crate) mod errors;
pub(crate) mod refusal;
pub(crate) mod values;
