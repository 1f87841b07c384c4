//! The checks of this crate that prevent a loss; see [`magnetar_common::guards`](mod@magnetar_common::guards).

magnetar_common::guards! {
    /// No message is routed, and no queue expires, by records that may have changed.
    ROUTING_NEEDS_CURRENT_RECORDS,
}
