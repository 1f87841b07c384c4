//! Keeps items of earlier releases available under their released names. The client itself does not use them.
//!
//! Only code written against those releases uses this module, through the released paths and functions. Nothing
//! else in the crate may depend on it. Enums are re-exported rather than aliased, because the
//! variants of an alias cannot be imported.

#[deprecated(note = "use `protocol::support`")]
pub mod batching;
pub(crate) mod damaged_entries;
#[deprecated(note = "use `magnetar_common::rate_limiter`")]
pub mod pace;
#[deprecated(note = "the ledger client does not read ahead; `Reader::read` reads a range of entries")]
pub mod read_ahead;
pub mod rejoin;

/// The released name of [`OwnershipError`](crate::protocol::record::OwnershipError).
pub use crate::protocol::record::OwnershipError as NotOurs;
/// The released name of [`AuditResult`](crate::replication::audit::AuditResult).
pub use crate::replication::audit::AuditResult as Found;
/// The released name of [`BookieStatus`](crate::replication::plan::BookieStatus).
pub use crate::replication::plan::BookieStatus as Standing;
/// The released name of [`LedgersAtRisk`](crate::replication::readmission::LedgersAtRisk).
pub use crate::replication::readmission::LedgersAtRisk as AtStake;

/// The former name of [`protocol::recovery`](crate::protocol::recovery).
#[deprecated(note = "use `protocol::recovery`")]
pub mod recoverer {
    use crate::protocol::recovery;
    pub use crate::protocol::recovery::{Action, RecoveryFailure};

    /// A deprecated alias of [`recovery::Recovered`].
    pub type Recovered = recovery::Recovered;
    /// A deprecated alias of [`recovery::RecoveryMachine`].
    pub type RecoveryMachine = recovery::RecoveryMachine;
}

/// The items of [`protocol::fencing`](crate::protocol::fencing) that were released in `protocol::recovery`.
#[deprecated(note = "use `protocol::fencing`")]
pub(crate) mod recovery {
    use crate::protocol::fencing;
    pub use crate::protocol::fencing::{Answer, Probe, Progress};

    /// A deprecated alias of [`fencing::FenceMachine`].
    pub type FenceMachine = fencing::FenceMachine;
    /// A deprecated alias of [`fencing::FoundEntry`].
    pub type FoundEntry = fencing::FoundEntry;
    /// A deprecated alias of [`fencing::ProbeMachine`].
    pub type ProbeMachine = fencing::ProbeMachine;
}

#[cfg(test)]
mod tests;
