//! Limits a consumer's credit by the size of its messages and by the memory for its connection's output. No IO.

/// A consumer's credit is at most this many messages, and about this many bytes.
const CREDIT_MAX: usize = 512;
const CREDIT_BYTES: usize = 1 << 20;
const SCARCE_CREDIT_BYTES: usize = 32 << 10;

/// Size of the output from which consumers get no more credit, and that size while the memory for responses is scarce.
const CONGESTED_BYTES: usize = 512 << 10;
const SCARCE_CONGESTED_BYTES: usize = 16 << 10;

/// Returns whether a connection's output is too large for more credit. `is_scarce` is called only if it matters.
pub fn is_congested(unsent_bytes: usize, is_scarce: impl FnOnce() -> bool) -> bool {
    unsent_bytes >= CONGESTED_BYTES || (unsent_bytes >= SCARCE_CONGESTED_BYTES && is_scarce())
}

/// An estimate of the size of a consumer's recent messages. It rises at once and decays slowly.
#[derive(Clone, Copy)]
pub struct MessageSize(usize);

impl MessageSize {
    /// The assumed size of a message before a consumer has received one.
    pub const INITIAL: MessageSize = MessageSize(16 << 10);
    /// The size with which a consumer starts with credit for one message.
    pub const LARGE: MessageSize = MessageSize(CREDIT_BYTES);

    /// Takes the cost of a delivered message into account. A cost is never 0.
    pub fn note(&mut self, cost: usize) {
        self.0 = cost.max(self.0 * 7 / 8);
    }

    /// Returns the most credit that the consumer may have.
    pub fn credit(self, is_scarce: bool) -> usize {
        let bytes = if is_scarce { SCARCE_CREDIT_BYTES } else { CREDIT_BYTES };
        (bytes / self.0).clamp(1, CREDIT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_falls_at_once_after_a_large_message_and_recovers_slowly() {
        let mut size = MessageSize::INITIAL;
        assert_eq!((size.credit(false), size.credit(true)), (64, 2));
        size.note(4 << 20);
        size.note(600);
        assert_eq!(size.credit(false), 1);
        for _ in 0..100 {
            size.note(600);
        }
        assert_eq!(size.credit(false), CREDIT_MAX);
    }
}
