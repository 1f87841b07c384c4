//! Separates a queue from a plain subscription.

use super::queue::Queue;

/// The way in which a subscription delivers its messages.
#[derive(Default)]
pub(super) enum Mode {
    /// The dispatcher hands whole entries to the consumers, straight from the log.
    #[default]
    Plain,
    /// A protocol uses the subscription as a queue, which leases single messages.
    Queue(Box<Queue>),
}

impl Mode {
    pub(super) fn is_plain(&self) -> bool {
        matches!(self, Mode::Plain)
    }

    pub(super) fn is_queue(&self) -> bool {
        matches!(self, Mode::Queue(_))
    }

    pub(super) fn queue(&self) -> Option<&Queue> {
        match self {
            Mode::Plain => None,
            Mode::Queue(queue) => Some(queue),
        }
    }

    pub(super) fn queue_mut(&mut self) -> Option<&mut Queue> {
        match self {
            Mode::Plain => None,
            Mode::Queue(queue) => Some(queue),
        }
    }
}
