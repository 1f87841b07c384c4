//! Cursors: what a subscription has acknowledged, and how that is made durable.

pub use magnetar_broker_log::cursor::{
    AckOutcome, AckedRange, Cursor, CursorError, CursorStore, MarkDelete, Snapshot, StoredCursor, TakenOver,
    Written,
};
