//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// A ledger is reopened only if its bookies confirm that it ends where its metadata says.
    REOPENING_NEEDS_CONFIRMED_END,
}
