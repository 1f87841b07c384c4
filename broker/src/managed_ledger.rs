//! Provides the managed ledger, which stores a topic's entries in an ordered list of ledgers and appends to
//! the last one.

pub use magnetar_broker_log::managed_ledger::{
    AppendErrorKind, AppendRefused, Conditions, Found, Indexes, LedgerInfo, LedgerList, LedgerState,
    ManagedLedger, MarkDelete, MlConfig, MlEnv, MlError, MlEvent, MlReader, MlStats, Quorums, Retention,
    StoredLedgers, TOPIC_EPOCH_PROPERTY, exists,
};

/// The released name of [`AppendErrorKind`].
pub use self::AppendErrorKind as Refusal;
