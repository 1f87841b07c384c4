//! Defines the two ends between which the messages of one backlog move. This module knows no protocol.

use std::time::Duration;

use anyhow::Result;

use super::endpoint::Endpoint;

/// Maximum number and size of the messages that are stored together.
pub(super) const BATCH_MAX: u16 = 250;
pub(super) const BATCH_BYTES_MAX: usize = 8 << 20;
/// Time for which a batch waits for one more message.
pub(super) const BATCH_GAP: Duration = Duration::from_millis(5);

/// A connection that takes the messages of one backlog from ActiveMQ or RabbitMQ.
pub(super) trait Source: Sized {
    /// The name of the backlog, which is the same on both sides.
    type Place: ?Sized;
    type Message;
    type Target: Target<Place = Self::Place, Message = Self::Message>;
    /// The text for messages that go back to the source.
    const RETURNED: &str;
    /// Whether later messages are meant to pass one that the target refuses.
    const SKIPS_REFUSED: bool = false;

    async fn open(from: &Endpoint, place: &Self::Place) -> Result<Self>;

    /// Returns `None` if the source has shown that the backlog is empty, and otherwise the text for the case that it delivers
    /// nothing. This call precedes [`Self::take`].
    async fn remainder(&mut self) -> Result<Option<String>>;

    /// Returns the number of messages that the source shows. It may have more.
    async fn count(&mut self) -> Result<u64>;

    /// Returns the next messages with their sizes: at most `count`, and about [`BATCH_BYTES_MAX`]. Returns none if the source
    /// has none to give, or has pushed none for `idle_time`.
    async fn take(&mut self, count: u16, idle_time: Duration) -> Result<Vec<(Self::Message, usize)>>;

    fn acknowledge(&mut self, message: &Self::Message) -> Result<()>;

    /// Sends the acknowledgements.
    async fn flush(&mut self) -> Result<()>;

    /// Returns once the source cannot drop any acknowledgement, and takes the other messages back.
    async fn close(self) -> Result<()>;
}

/// A connection that stores the messages of one backlog in Magnetar.
pub(super) trait Target: Sized {
    type Place: ?Sized;
    type Message;

    /// Creates the counterpart of a backlog that is empty, if the protocol can do that.
    async fn create(_to: &Endpoint, _place: &Self::Place) -> Result<()> {
        Ok(())
    }

    /// Fails unless the place exists afterwards, and can take messages.
    async fn open(to: &Endpoint, place: &Self::Place) -> Result<Self>;

    /// Sends the messages, and adds the index of each confirmed one to `stored`, also if others fail.
    async fn store(&mut self, batch: &[&Self::Message], stored: &mut Vec<usize>) -> Result<()>;

    async fn close(self) -> Result<()>;
}
