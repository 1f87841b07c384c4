//! Tracks whether the bookie is writable or read-only. A read-only bookie rejects ordinary adds but still
//! serves fences, reads and recovery adds. The bookie's registration follows this mode.

use std::fmt;

use super::{Engine, State};

/// A reason why a bookie rejects ordinary adds. Several reasons may apply at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOnlyReason {
    /// Free space is below the reserve on the journal disk or in every ledger directory. This reason clears
    /// automatically when space is freed.
    LowSpace,
    /// An operator has set the bookie to read-only.
    Operator,
    /// Acknowledged journal records are missing, and one of them may have been a fence.
    Incomplete,
    /// The bookie is being drained: its ledgers are being re-replicated to other bookies.
    Draining,
}

impl ReadOnlyReason {
    const ALL: [ReadOnlyReason; 4] = [
        ReadOnlyReason::LowSpace,
        ReadOnlyReason::Operator,
        ReadOnlyReason::Incomplete,
        ReadOnlyReason::Draining,
    ];

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

impl fmt::Display for ReadOnlyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReadOnlyReason::LowSpace => "low disk space",
            ReadOnlyReason::Operator => "an operator's request",
            ReadOnlyReason::Incomplete => "missing journal records",
            ReadOnlyReason::Draining => "draining",
        })
    }
}

/// The set of reasons why a bookie is currently read-only. The bookie is writable if the set is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mode {
    reasons: u8,
    /// Whether disk space is so low that recovery adds are rejected too.
    pub(super) exhausted: bool,
}

impl Mode {
    /// Returns whether ordinary adds are rejected.
    pub fn is_read_only(self) -> bool {
        self.reasons != 0
    }

    /// Returns whether all adds are rejected for lack of space, including recovery and re-replication adds.
    pub fn is_exhausted(self) -> bool {
        self.exhausted
    }

    /// Returns whether low disk space is the only reason for being read-only.
    pub(super) fn is_only_low_on_space(self) -> bool {
        self.reasons == ReadOnlyReason::LowSpace.bit()
    }

    /// Returns whether low disk space is one of the reasons for being read-only.
    pub(crate) fn is_low_on_space(self) -> bool {
        self.reasons & ReadOnlyReason::LowSpace.bit() != 0
    }

    /// Returns the reasons why the bookie is read-only. The iterator is empty if the bookie is writable.
    pub fn reasons(self) -> impl Iterator<Item = ReadOnlyReason> {
        ReadOnlyReason::ALL.into_iter().filter(move |reason| self.reasons & reason.bit() != 0)
    }

    /// Returns the mode in which the reasons of both modes apply.
    pub(crate) fn and(self, other: Mode) -> Mode {
        Mode { reasons: self.reasons | other.reasons, exhausted: self.exhausted || other.exhausted }
    }

    /// Returns this mode with `reason` added if `holds` is true, or removed otherwise.
    pub(super) fn with(mut self, reason: ReadOnlyReason, holds: bool) -> Self {
        self.reasons = if holds { self.reasons | reason.bit() } else { self.reasons & !reason.bit() };
        self
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, reason) in self.reasons().enumerate() {
            write!(f, "{}{reason}", if at == 0 { "read-only because of " } else { " and " })?;
        }
        if self.is_read_only() { Ok(()) } else { f.write_str("writable") }
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Returns a watch of the bookie's writable or read-only mode.
    pub(crate) fn mode(&self) -> tokio::sync::watch::Receiver<Mode> {
        self.mode.subscribe()
    }

    /// Sets or clears one reason for being read-only. Adds that were already accepted are not affected.
    pub(crate) fn set_read_only(&self, reason: ReadOnlyReason, holds: bool) {
        let mut state = self.lock();
        let mode = state.mode.with(reason, holds);
        self.change_mode(&mut state, mode);
    }

    /// Applies a new mode and notifies watchers. Runs under the engine lock, so that watchers see changes in
    /// the order in which they took effect.
    pub(super) fn change_mode(&self, state: &mut State, mode: Mode) {
        if state.mode == mode {
            return;
        }
        if mode.is_read_only() {
            tracing::warn!(
                %mode,
                exhausted = mode.exhausted,
                "the bookie is read-only and rejects ordinary adds"
            );
        } else {
            tracing::info!("the bookie is writable again");
        }
        state.mode = mode;
        self.mode.send_replace(mode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_is_read_only_as_long_as_one_reason_holds() {
        let mode = Mode::default().with(ReadOnlyReason::LowSpace, true).with(ReadOnlyReason::Operator, true);
        assert_eq!(mode.to_string(), "read-only because of low disk space and an operator's request");
        let mode = mode.with(ReadOnlyReason::LowSpace, false);
        assert!(mode.is_read_only());
        let mode = mode.with(ReadOnlyReason::Operator, false);
        assert!(!mode.is_read_only());
        assert_eq!(mode.to_string(), "writable");
    }
}
