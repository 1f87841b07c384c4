//! Holds the rules that the connections of all queue protocols share.
//!
//! A protocol's connection owns these values beside its [`Links`](crate::Links), and calls them from its own loop. This module
//! must never know a frame, a tag or a protocol's errors.

mod acknowledgements;
pub(crate) mod client_ids;
mod commit_copies;
mod credit;
mod window;

use std::time::Duration;

pub use self::acknowledgements::{Acknowledgements, QueueAcknowledgements};
pub use self::client_ids::{ClientIdError, Registered};
pub use self::commit_copies::CommitCopies;
pub use self::credit::{MessageSize, is_congested};
pub use self::window::{CopyCost, PublishWindow, Uncommitted, cost_of_copy};

/// Maximum number of events from queues that are handled before the socket gets a turn.
pub const EVENTS_PER_TURN: usize = 1_024;
/// Time for which a connection that has ended still sends its messages to their queues.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
