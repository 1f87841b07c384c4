//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// A fenced ledger accepts no entry from its former writer.
    FENCED_LEDGER_REFUSES_ADDS,
    /// A journal that ends before its synced mark has lost records.
    CUT_JOURNAL_IS_DAMAGE,
}
