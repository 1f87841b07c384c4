//! Limits how far one entry may expand while it is decompressed, decoded or converted.
//!
//! A few kilobytes can hold millions of messages, so the stored size does not bound the work. Every step
//! checks an [`Expansion`] before it allocates. The converter starts with a low limit, and repeats the work
//! with a higher one, on another thread, if the entry exceeds it.

/// A budget for the bytes that the work on one entry allocates. Freed bytes are not refunded, so the budget
/// also bounds the CPU time.
#[derive(Debug)]
pub struct Expansion {
    limit: usize,
    used: usize,
    is_exceeded: bool,
}

impl Expansion {
    /// The expansion limit on a thread that serves clients. Work of this size costs less than handing it to
    /// another thread.
    pub const INLINE_BYTES: usize = 8 << 10;

    /// The expansion limit for ordinary entries. It fits a message of 5 MiB, decompressed and converted.
    pub const SMALL_BYTES: usize = 16 << 20;

    /// The highest expansion limit. It does not depend on the machine, so that all brokers convert an entry
    /// to the same bytes.
    pub(crate) const LARGEST_BYTES: usize = 192 << 20;

    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Expansion { limit, used: 0, is_exceeded: false }
    }

    /// Creates a budget of [`Self::LARGEST_BYTES`].
    pub fn largest() -> Self {
        Expansion::new(Self::LARGEST_BYTES)
    }

    /// Charges `bytes` to the budget, or returns `None` if they do not fit.
    #[must_use]
    pub fn take(&mut self, bytes: usize) -> Option<()> {
        self.check(bytes)?;
        self.used += bytes;
        Some(())
    }

    /// Returns `None` if `bytes` do not fit, and charges nothing. Use it for the worst case of a step whose
    /// real size is known only afterwards.
    #[must_use]
    pub fn check(&mut self, bytes: usize) -> Option<()> {
        self.is_exceeded |= bytes > self.left();
        (!self.is_exceeded).then_some(())
    }

    /// Charges work that allocates nothing, so that much of it moves to another thread. It never exceeds the highest
    /// limit, because the result must not depend on it.
    pub(crate) fn take_time(&mut self, steps: usize) {
        const STEPS_PER_BYTE: usize = 16;
        if self.limit < Self::LARGEST_BYTES {
            _ = self.take(steps / STEPS_PER_BYTE);
        }
    }

    /// Records that the entry is too large, whatever the limit is.
    pub fn exceed(&mut self) {
        self.is_exceeded = true;
    }

    /// Returns the number of bytes that have been charged.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Returns the number of bytes that are left in the budget.
    pub fn left(&self) -> usize {
        self.limit - self.used
    }

    /// Returns whether a step has exceeded the budget. All later steps then fail too.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }

    /// Returns whether the work must be repeated with a higher limit, because it exceeded a limit that is not
    /// the highest.
    pub fn needs_retry(&self) -> bool {
        self.is_exceeded && self.limit < Self::LARGEST_BYTES
    }
}
