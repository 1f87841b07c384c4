//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// No ledger is deleted by a retention that may have been raised.
    TRIM_NEEDS_CURRENT_POLICIES,
    /// No message expires by a TTL that may have been raised.
    TTL_NEEDS_CURRENT_POLICIES,
    /// No message is evicted by a quota that may have been raised.
    EVICTION_NEEDS_CURRENT_POLICIES,
    /// No subscription or topic is deleted as inactive by a policy that may have been removed.
    INACTIVITY_NEEDS_CURRENT_POLICIES,
    /// No record is hidden from groups or compacted away by a policy that may have changed.
    CLEANING_NEEDS_CURRENT_POLICIES,
    /// Kafka's groups hold the whole log while their offsets are unknown.
    UNKNOWN_GROUPS_HOLD_THE_LOG,
    /// A message stays until its dead letter is stored.
    MESSAGE_OUTLASTS_FAILED_DEAD_LETTER,
    /// The sequence id alone does not make a duplicate if the client reuses ids.
    REUSED_ID_IS_NO_DUPLICATE,
}
