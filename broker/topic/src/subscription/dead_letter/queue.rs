//! Tracks one subscription's entries that are being written to its dead-letter topic. This state machine does
//! no IO.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;

/// Maximum number of dead-letter writes in progress, enough to hide a ledger's write latency.
const ENTRIES_MAX: usize = 100;

/// Maximum bytes of dead-letter writes in progress. The last entry may exceed the limit.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// Backoff after the first failed write. It doubles with each further failure.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);

const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A dead-letter entry and the topic in which it must be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeadLetter {
    pub(super) topic: TopicName,
    pub(super) entry: Bytes,
    /// The original entry's routing tag, needed if the entry is returned to the dispatcher.
    pub(super) tag: Option<u32>,
}

struct DeadLetterWrite {
    letter: DeadLetter,
    phase: Phase,
    /// The backoff to apply if the current attempt fails.
    backoff: Duration,
}

enum Phase {
    Storing {
        /// Whether the entry is returned to the consumers, instead of being retried, if this write fails.
        recalled: bool,
    },
    Failed {
        retry_at: Duration,
    },
}

/// The entries that are being moved to the dead-letter topic. None of them is acknowledged or tracked by the
/// dispatcher.
pub(crate) struct DeadLetterQueue {
    /// The generation of the writes. Results that carry another token are stale and ignored.
    token: u64,
    entries: BTreeMap<Position, DeadLetterWrite>,
    bytes: usize,
    last_error: Option<String>,
}

impl DeadLetterQueue {
    /// Creates an empty set. `serial` must be unique among all subscriptions that the topic has had since it
    /// was loaded.
    pub(crate) fn new(serial: u32) -> Self {
        DeadLetterQueue {
            token: u64::from(serial) << 32,
            entries: BTreeMap::new(),
            bytes: 0,
            last_error: None,
        }
    }

    pub(super) fn token(&self) -> u64 {
        self.token
    }

    /// Forgets all entries and invalidates the pending results. The caller uses this after a seek.
    pub(crate) fn clear(&mut self) {
        *self = DeadLetterQueue { token: self.token + 1, ..DeadLetterQueue::new(0) };
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the error of the most recent write, or `None` if it succeeded.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    pub(super) fn holds(&self, position: Position) -> bool {
        self.entries.contains_key(&position)
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX || self.bytes >= BYTES_MAX
    }

    /// Returns whether the most recently finished write failed.
    pub(super) fn is_failing(&self) -> bool {
        self.last_error.is_some()
    }

    /// Registers a dead letter that the caller is about to write.
    pub(super) fn begin(&mut self, position: Position, letter: DeadLetter) {
        assert!(!self.holds(position), "an entry must have at most one dead-letter write in progress");
        self.bytes += letter.entry.len();
        self.entries.insert(
            position,
            DeadLetterWrite { letter, phase: Phase::Storing { recalled: false }, backoff: BACKOFF_INITIAL },
        );
    }

    /// Removes an entry whose dead letter is durable or has become unnecessary.
    pub(super) fn stored(&mut self, position: Position) {
        self.last_error = None;
        self.remove(position);
    }

    /// Records a failed write and schedules its retry. Returns true if this is the first failure since the
    /// last success.
    pub(super) fn failed(&mut self, position: Position, error: &str, now: Duration) -> bool {
        if let Some(write) = self.entries.get_mut(&position) {
            write.phase = Phase::Failed { retry_at: now + write.backoff };
            write.backoff = (write.backoff * 2).min(BACKOFF_MAX);
        }
        self.last_error.replace(error.to_owned()).is_none()
    }

    /// Returns the time of the next retry.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let retry_at = |write: &DeadLetterWrite| match write.phase {
            Phase::Storing { .. } => None,
            Phase::Failed { retry_at } => Some(retry_at),
        };
        self.entries.values().filter_map(retry_at).min()
    }

    /// Returns the dead letters whose retry is due, and marks them as in progress. The caller must write
    /// them.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<(Position, DeadLetter)> {
        let mut due = Vec::new();
        for (position, write) in &mut self.entries {
            if matches!(write.phase, Phase::Failed { retry_at } if retry_at <= now) {
                write.phase = Phase::Storing { recalled: false };
                due.push((*position, write.letter.clone()));
            }
        }
        due
    }

    /// Removes and returns the entries that wait for a retry. Entries whose write is in progress are marked,
    /// so that they are abandoned if it fails.
    pub(super) fn recall(&mut self) -> Vec<(Position, DeadLetter)> {
        let mut recalled = Vec::new();
        for (position, write) in &mut self.entries {
            match &mut write.phase {
                Phase::Failed { .. } => recalled.push(*position),
                Phase::Storing { recalled } => *recalled = true,
            }
        }
        let take = |position| self.remove(position).map(|letter| (position, letter));
        recalled.into_iter().filter_map(take).collect()
    }

    /// Removes and returns an entry whose write has failed, if [`Self::recall`] has marked it.
    pub(super) fn abandon(&mut self, position: Position) -> Option<DeadLetter> {
        let write = self.entries.get(&position)?;
        matches!(write.phase, Phase::Storing { recalled: true }).then(|| self.remove(position)).flatten()
    }

    fn remove(&mut self, position: Position) -> Option<DeadLetter> {
        let write = self.entries.remove(&position)?;
        self.bytes -= write.letter.entry.len();
        Some(write.letter)
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    fn at(entry: u64) -> Position {
        Position { ledger_id: LedgerId(1), entry_id: EntryId(entry) }
    }

    fn letter(bytes: usize) -> DeadLetter {
        DeadLetter {
            topic: "d".parse().expect("the topic name should be valid"),
            entry: vec![0; bytes].into(),
            tag: Some(7),
        }
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_failed_write_is_retried_with_exponential_backoff() {
        let mut dead_letters = DeadLetterQueue::new(1);
        dead_letters.begin(at(0), letter(3));
        assert_eq!((dead_letters.deadline(), dead_letters.take_due(s(100))), (None, Vec::new()));
        assert!(dead_letters.failed(at(0), "no", s(100)));
        assert_eq!(dead_letters.deadline(), Some(s(101)));
        assert_eq!(dead_letters.take_due(s(101)), [(at(0), letter(3))]);
        assert!(!dead_letters.failed(at(0), "no", s(101)), "only the first failure should be reported");
        assert_eq!(dead_letters.deadline(), Some(s(103)));
        assert!(dead_letters.holds(at(0)));
        dead_letters.stored(at(0));
        assert_eq!(
            (dead_letters.holds(at(0)), dead_letters.bytes, dead_letters.deadline()),
            (false, 0, None)
        );
        dead_letters.begin(at(1), letter(0));
        assert!(dead_letters.failed(at(1), "no", s(200)));
    }

    #[test]
    fn memory_is_bounded_by_number_and_bytes() {
        let mut dead_letters = DeadLetterQueue::new(1);
        dead_letters.begin(at(0), letter(BYTES_MAX));
        assert!(dead_letters.is_full());
        dead_letters.stored(at(0));
        (0..ENTRIES_MAX as u64).for_each(|n| dead_letters.begin(at(n), letter(0)));
        assert!(dead_letters.is_full());
    }

    #[test]
    fn a_recalled_write_is_abandoned_on_failure_and_a_seek_clears_all_writes() {
        let mut dead_letters = DeadLetterQueue::new(1);
        dead_letters.begin(at(0), letter(1));
        dead_letters.begin(at(1), letter(1));
        dead_letters.failed(at(1), "no", s(0));
        assert_eq!(dead_letters.abandon(at(0)), None, "an entry that was not recalled must not be abandoned");
        assert_eq!(dead_letters.recall(), [(at(1), letter(1))]);
        assert!(dead_letters.holds(at(0)));
        assert_eq!(dead_letters.abandon(at(0)), Some(letter(1)));
        assert!(!dead_letters.holds(at(0)));
        dead_letters.begin(at(0), letter(1));
        let token = dead_letters.token();
        dead_letters.clear();
        assert!(!dead_letters.holds(at(0)) && dead_letters.token() != token);
    }
}
