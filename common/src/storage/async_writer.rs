//! Defines durable writes that a task can start without waiting for the disk.

use std::io;
use std::sync::Arc;

use futures::stream::BoxStream;

use super::{AlignedBuffer, File};

/// A stream that yields an item after a write has ended. It may also yield one at other times.
pub type Completions = BoxStream<'static, ()>;

/// The end of a write that an [`AsyncWriter`] has started.
#[derive(Debug)]
pub enum WriteOutcome {
    /// The bytes are durable.
    Durable,
    /// The write would have blocked, or is not supported. Any part of it may be in the file, and the caller must
    /// repeat it with [`File::write_durably_at`].
    Declined,
    /// The write or its sync failed, and must not be retried.
    Failed(io::Error),
}

/// Performs one durable write at a time. Any thread may finish a write that another thread has started. Dropping the
/// writer blocks until the write has ended.
pub trait AsyncWriter: Send {
    /// Starts to write `bytes` over blocks of `file` that have been written before. The previous write must have been
    /// finished.
    fn start(&mut self, file: Arc<dyn File>, bytes: AlignedBuffer, offset: u64);

    /// Returns the outcome and the buffer of the write, or `None` while it is in progress.
    fn try_finish(&mut self) -> Option<(WriteOutcome, AlignedBuffer)>;

    /// Blocks until the write has ended, and returns its outcome and its buffer.
    fn finish(&mut self) -> (WriteOutcome, AlignedBuffer);
}
