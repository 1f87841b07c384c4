//! The managed ledger: the entries of a topic, in an ordered list of ledgers of which the last one takes appends.

pub use magnetar_broker_log::managed_ledger::{
    AppendRefused, Conditions, Found, Indexes, LedgerInfo, LedgerList, LedgerState, ManagedLedger,
    MarkDelete, MlConfig, MlEnv, MlError, MlEvent, MlReader, MlStats, Quorums, Refusal, Retention,
    StoredLedgers, TOPIC_EPOCH_PROPERTY, exists,
};
