//! Bounds the messages of a connection that are on their way to queues or wait for a commit, and charges them to its tenant.

use magnetar_broker_core::session::UNCHARGED_BYTES;
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};

use crate::error::{ErrorCode, QueueError};
use crate::forms::amqp::MESSAGE_COST_BYTES;

/// Size of a connection's messages without an outcome from which it is no longer read.
const WINDOW_BYTES: usize = 4 << 20;

/// Maximum size of the uncommitted messages of one connection, and that size if its tenant's memory is exhausted.
const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
const UNCOMMITTED_BYTES_MIN: usize = 256 << 10;

/// Returns the memory that is counted for one copy of a message.
pub fn cost_of_copy(entry: &[u8]) -> usize {
    MESSAGE_COST_BYTES + entry.len()
}

/// The part of a window that one copy takes until it has an outcome.
#[must_use]
pub struct CopyCost(usize);

/// The memory of the messages that one connection has published, and that their queues do not have yet.
pub struct PublishWindow {
    /// The cost of the copies that have no outcome.
    sent_bytes: usize,
    /// The cost of the messages of open transactions.
    uncommitted_bytes: usize,
    held: Charge,
}

impl PublishWindow {
    pub fn new(account: &Account) -> Self {
        PublishWindow { sent_bytes: 0, uncommitted_bytes: 0, held: account.charge(Purpose::Queues, 0) }
    }

    /// Counts a copy that is about to be published.
    pub fn add_copy(&mut self, entry: &[u8]) -> CopyCost {
        let cost = cost_of_copy(entry);
        self.sent_bytes += cost;
        CopyCost(cost)
    }

    /// Stops counting a copy that has an outcome.
    pub fn remove_copy(&mut self, cost: CopyCost) {
        self.sent_bytes -= cost.0;
    }

    /// Returns whether the connection must wait for outcomes before it reads or publishes more.
    pub fn is_full(&self) -> bool {
        self.sent_bytes >= WINDOW_BYTES || (self.sent_bytes > UNCHARGED_BYTES && self.held.is_scarce())
    }

    /// Returns whether every copy has an outcome.
    pub fn is_idle(&self) -> bool {
        self.sent_bytes == 0
    }

    pub fn has_uncommitted(&self) -> bool {
        self.uncommitted_bytes > 0
    }

    /// Updates the tenant's charge. A connection does so before it waits, and not for each message.
    pub fn note_memory(&mut self) {
        self.held.set(self.sent_bytes + self.uncommitted_bytes);
    }

    fn check_uncommitted(&self) -> Result<(), QueueError> {
        let rule = if self.uncommitted_bytes > UNCOMMITTED_BYTES_MAX {
            format!("the uncommitted messages exceed {UNCOMMITTED_BYTES_MAX} bytes")
        } else if self.uncommitted_bytes > UNCOMMITTED_BYTES_MIN && self.held.is_exhausted() {
            format!(
                "the uncommitted messages exceed {UNCOMMITTED_BYTES_MIN} bytes, and the memory for queues is used up"
            )
        } else {
            return Ok(());
        };
        Err(ErrorCode::Refused.because(format_args!("{rule}; commit more often")))
    }
}

/// The messages of one open transaction. They count in their connection's window until [`Self::release`].
pub struct Uncommitted<M> {
    messages: Vec<M>,
    bytes: usize,
}

impl<M> Default for Uncommitted<M> {
    fn default() -> Self {
        Uncommitted { messages: Vec::new(), bytes: 0 }
    }
}

impl<M> Uncommitted<M> {
    /// Adds messages that cost `bytes` together, unless the connection's transactions are too large already.
    pub fn add(
        &mut self,
        window: &mut PublishWindow,
        messages: impl IntoIterator<Item = M>,
        bytes: usize,
    ) -> Result<(), QueueError> {
        window.check_uncommitted()?;
        window.uncommitted_bytes += bytes;
        self.bytes += bytes;
        self.messages.extend(messages);
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Takes the messages out for a commit. They still count in the window.
    pub fn take(&mut self) -> Vec<M> {
        std::mem::take(&mut self.messages)
    }

    /// Stops counting the messages.
    pub fn release(&mut self, window: &mut PublishWindow) {
        window.uncommitted_bytes -= std::mem::take(&mut self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_topic::accounts::Accounts;

    use super::*;

    #[test]
    fn the_transactions_of_a_connection_share_one_limit_until_they_are_released() {
        let accounts = Accounts::new(1 << 30);
        let mut window = PublishWindow::new(&accounts.of_tenant("shop"));
        let mut large = Uncommitted::default();
        let mut small = Uncommitted::default();
        large.add(&mut window, ["large"], UNCOMMITTED_BYTES_MAX + 1).unwrap();
        assert_eq!(large.take(), ["large"]);
        assert!(small.add(&mut window, ["refused"], 1).is_err());
        large.release(&mut window);
        small.add(&mut window, ["accepted"], 1).unwrap();
        assert_eq!(small.take(), ["accepted"]);
    }
}
