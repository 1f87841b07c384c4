//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// A backup stays while a restored topic reads from it.
    RESTORED_BACKUP_IS_KEPT,
}
