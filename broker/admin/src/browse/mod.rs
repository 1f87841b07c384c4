//! Stored entries as messages for people: batches opened, payloads decoded, searched, and changed into copies.
//!
//! Called by the admin REST, which reads the entries; its clients use the public types. It must never do IO.

mod id;
mod message;
mod opened;
mod query;
mod search;

pub use id::Id;
pub use message::{Change, Line, Message, Progress};
pub(crate) use opened::{Opened, SchemaRef};
pub use query::Query;
pub(crate) use search::{Page, Search};
