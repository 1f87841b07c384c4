//! Keeps the released form of the items that the product has changed or removed.
//!
//! A type with public fields or variants is a frozen copy with conversions. Any other type wraps the product's. This
//! module must never decode or encode a frame itself.

pub(crate) mod bookkeeper;
pub(crate) mod kafka;
pub(crate) mod pulsar;
