//! Items that release ec3e3f6 made public and that the client itself does not use under these names.
//!
//! Only code written against that release uses this module, through re-exports at the released paths. No other
//! module of the crate may depend on it. Enums are re-exported rather than aliased, because the variants of an
//! alias cannot be imported.

#[deprecated(note = "use `protocol::support`")]
pub mod batching;
#[deprecated(note = "use `magnetar_common::rate_limiter`")]
pub mod pace;
#[deprecated(note = "the ledger client does not read ahead; `Reader::read` reads a range of entries")]
pub mod read_ahead;

/// The former name of [`protocol::recovery`](crate::protocol::recovery).
#[deprecated(note = "use `protocol::recovery`")]
pub mod recoverer {
    use crate::protocol::recovery;
    pub use crate::protocol::recovery::{Action, RecoveryFailure};

    /// See [`recovery::Recovered`].
    pub type Recovered = recovery::Recovered;
    /// See [`recovery::RecoveryMachine`].
    pub type RecoveryMachine = recovery::RecoveryMachine;
}

/// The items of [`protocol::fencing`](crate::protocol::fencing) that were released in `protocol::recovery`.
#[deprecated(note = "use `protocol::fencing`")]
pub(crate) mod recovery {
    use crate::protocol::fencing;
    pub use crate::protocol::fencing::{Answer, Probe, Progress};

    /// See [`fencing::FenceMachine`].
    pub type FenceMachine = fencing::FenceMachine;
    /// See [`fencing::FoundEntry`].
    pub type FoundEntry = fencing::FoundEntry;
    /// See [`fencing::ProbeMachine`].
    pub type ProbeMachine = fencing::ProbeMachine;
}

#[cfg(test)]
mod tests;
