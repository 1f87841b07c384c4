//! Provides cursors, which track and durably store the acknowledgements of a subscription.

pub use magnetar_broker_log::cursor::{
    AckOutcome, AckedRange, Cursor, CursorError, CursorStore, MarkDelete, Snapshot, StoredCursor, TakenOver,
    Written,
};
