//! Stored entries as messages for people: batches opened, payloads decoded, searched, and changed into copies.

pub use magnetar_broker_admin::browse::{Change, Id, Line, Message, Progress, Query};
