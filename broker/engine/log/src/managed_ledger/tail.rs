//! Manages the tail of the log: the ledger that accepts appends, and the rollover to the next one.
//!
//! ```text
//! Idle ──> Writing ──> Draining ──> Closing ──> Writing (the next ledger) | Idle (stopped)
//!               └──────────┴───────────┴──────> Failed
//! ```

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use magnetar_ledger::{AppendError, ClosedLedger, Event, LedgerError, Reader, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::append_queue::AppendQueue;
use super::error::AppendErrorKind;
use super::rollover::LedgerUsage;

/// The state of the ledger that receives appends.
pub(super) enum Tail {
    /// No ledger is open for appends.
    Idle,
    /// Appends go to this ledger.
    Writing {
        writer: Writer,
        opened_at: Duration,
        /// The age that the ledger had at `opened_at`, which is not zero if it was resumed.
        earlier_age: Duration,
    },
    /// `old` receives no more appends. New entries are queued until all entries of `old` are confirmed,
    /// because a later entry must not survive a crash that loses an earlier one.
    Draining { old: Writer, next: Option<NextLedger> },
    /// All entries of the old ledger are confirmed, and its metadata is being updated to close it.
    Closing {
        old: Reader,
        closing: BoxFuture<'static, Result<ClosedLedger, LedgerError>>,
        next: Option<NextLedger>,
    },
    /// A ledger has failed. No more entries are accepted or confirmed.
    Failed,
}

/// The next ledger of a rollover, and the entries queued for it.
pub(super) struct NextLedger {
    pub(super) writer: Writer,
    pub(super) queue: AppendQueue,
}

/// An event from the ledger that is being written or closed.
pub(super) enum TailEvent {
    /// All entries up to and including this position are durable.
    Confirmed(Position),
    /// The old ledger is closed.
    Closed(LedgerId, ClosedLedger),
    /// The ledger has failed and accepts no more entries.
    Failed(LedgerError),
}

impl Tail {
    pub(super) fn append(
        &mut self,
        prefix: Option<Bytes>,
        entry: Bytes,
    ) -> Result<Position, (AppendErrorKind, Bytes)> {
        match self {
            Self::Writing { writer, .. } => match writer.append_parts(prefix, entry) {
                Ok(id) => Ok(Position::new(writer.id(), id)),
                Err(AppendError { error: LedgerError::Busy { .. }, payload }) => {
                    Err((AppendErrorKind::QueueFull, payload))
                }
                Err(refused) => Err((AppendErrorKind::Failed, refused.payload)),
            },
            Self::Draining { next: Some(next), .. } | Self::Closing { next: Some(next), .. } => next
                .queue
                .push(prefix, entry)
                .map(|index| Position::new(next.writer.id(), EntryId(index)))
                .map_err(|entry| (AppendErrorKind::QueueFull, entry)),
            Self::Failed => Err((AppendErrorKind::Failed, entry)),
            Self::Idle | Self::Draining { next: None, .. } | Self::Closing { next: None, .. } => {
                Err((AppendErrorKind::NotWritable, entry))
            }
        }
    }

    /// Returns the size and age of the ledger that takes appends directly.
    pub(super) fn usage(&self, now: Duration) -> Option<LedgerUsage> {
        let Self::Writing { writer, opened_at, earlier_age } = self else { return None };
        let age = *earlier_age + now.saturating_sub(*opened_at);
        Some(LedgerUsage { entries: entries_of(writer), bytes: writer.length(), age })
    }

    /// Returns the ledger that the next append goes to.
    pub(super) fn appending(&self) -> Option<LedgerId> {
        match self {
            Self::Writing { writer, .. } => Some(writer.id()),
            Self::Draining { next, .. } | Self::Closing { next, .. } => {
                next.as_ref().map(|next| next.writer.id())
            }
            Self::Idle | Self::Failed => None,
        }
    }

    /// Waits for the next event. Stays pending while the tail is idle or failed. Cancel-safe.
    pub(super) async fn next(&mut self) -> TailEvent {
        self.start_closing();
        match self {
            Self::Idle | Self::Failed => std::future::pending().await,
            Self::Writing { writer, .. } | Self::Draining { old: writer, .. } => match writer.next().await {
                Event::Confirmed { last } => TailEvent::Confirmed(Position::new(writer.id(), last)),
                Event::Failed(error) => TailEvent::Failed(error),
            },
            Self::Closing { old, closing, .. } => match closing.await {
                Ok(closed) => TailEvent::Closed(old.id(), closed),
                Err(error) => TailEvent::Failed(error),
            },
        }
    }

    /// Moves from `Writing` to `Draining`, and returns the id and entry count of the sealed ledger. Does
    /// nothing in any other state.
    pub(super) fn seal(&mut self, next: Option<NextLedger>) -> Option<(LedgerId, u64)> {
        match std::mem::replace(self, Self::Failed) {
            Self::Writing { writer, .. } => {
                assert!(
                    next.as_ref()
                        .is_none_or(|next| next.writer.id() > writer.id() && entries_of(&next.writer) == 0),
                    "a rollover must continue in an empty ledger with a higher id"
                );
                let sealed = (writer.id(), entries_of(&writer));
                *self = Self::Draining { old: writer, next };
                Some(sealed)
            }
            other => {
                *self = other;
                None
            }
        }
    }

    /// Moves from `Closing` to `Idle` and returns the next ledger, if any. Call this once the old ledger is
    /// closed.
    pub(super) fn take_next(&mut self) -> Option<NextLedger> {
        match std::mem::replace(self, Self::Idle) {
            Self::Closing { next, .. } => next,
            other => {
                *self = other;
                None
            }
        }
    }

    /// Returns whether appends are accepted, either directly or into the rollover queue.
    pub(super) fn is_writable(&self) -> bool {
        matches!(
            self,
            Self::Writing { .. } | Self::Draining { next: Some(_), .. } | Self::Closing { next: Some(_), .. }
        )
    }

    /// Returns readers for the ledgers that are currently open.
    pub(super) fn readers(&self) -> Vec<Reader> {
        match self {
            Self::Writing { writer, .. } => vec![writer.reader()],
            Self::Draining { old, next } => {
                let next = next.iter().map(|next| next.writer.reader());
                std::iter::once(old.reader()).chain(next).collect()
            }
            // The old ledger's metadata does not have its end yet, so a newly opened reader might miss its
            // last entries.
            Self::Closing { old, next, .. } => {
                let next = next.iter().map(|next| next.writer.reader());
                std::iter::once(old.clone()).chain(next).collect()
            }
            Self::Idle | Self::Failed => Vec::new(),
        }
    }

    /// Returns the bytes in the ledger that is not closed yet, plus the bytes queued for the next ledger.
    pub(super) fn open_bytes(&self) -> u64 {
        match self {
            Self::Writing { writer, .. } => writer.length(),
            Self::Draining { old, next } => old.length() + queued_bytes(next),
            Self::Closing { old, next, .. } => old.length() + queued_bytes(next),
            Self::Idle | Self::Failed => 0,
        }
    }

    /// Returns the number of entries queued for the next ledger, and their size in bytes.
    pub(super) fn queued(&self) -> (usize, usize) {
        match self {
            Self::Draining { next: Some(next), .. } | Self::Closing { next: Some(next), .. } => {
                (next.queue.len(), next.queue.bytes())
            }
            _ => (0, 0),
        }
    }

    /// Returns the name of the state for statistics.
    pub(super) fn state_name(&self) -> &'static str {
        match self {
            Self::Idle => "NoLedgerOpened",
            Self::Writing { .. } => "LedgerOpened",
            Self::Draining { .. } | Self::Closing { .. } => "ClosingLedger",
            Self::Failed => "WriteFailed",
        }
    }

    fn start_closing(&mut self) {
        let drained =
            matches!(self, Self::Draining { old, .. } if old.last_add_confirmed() == old.last_add_pushed());
        if !drained {
            return;
        }
        if let Self::Draining { old, next } = std::mem::replace(self, Self::Failed) {
            *self = Self::Closing { old: old.reader(), closing: old.close().boxed(), next };
        }
    }
}

/// Returns the number of entries appended to a ledger, including unconfirmed ones.
pub(super) fn entries_of(writer: &Writer) -> u64 {
    writer.last_add_pushed().map_or(0, |last| last.0 + 1)
}

fn queued_bytes(next: &Option<NextLedger>) -> u64 {
    next.as_ref().map_or(0, |next| next.queue.bytes() as u64)
}
