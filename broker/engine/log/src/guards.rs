//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// A step of offloading starts only when the record of the previous one is durable.
    OFFLOAD_NEEDS_DURABLE_RECORD,
    /// The bookies keep a ledger whose objects fail their verification.
    RELEASE_NEEDS_VERIFIED_OBJECTS,
}
