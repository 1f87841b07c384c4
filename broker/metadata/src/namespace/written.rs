//! Records the metadata writes of an operation, with the previous values, for the audit log.
//!
//! The list is task-local, like a tracing span, so that a handler cannot forget to pass it on.

use std::cell::RefCell;

use bytes::Bytes;
use magnetar_common::metadata::{MetadataError, Op, SharedMetadata};

use super::marks::MARKS;

/// Maximum number of recorded writes per operation. Force-deleting a tenant writes records for all its
/// topics, so only the last writes are kept, which are those of the tenant itself.
const WRITTEN_MAX: usize = 16;

/// One recorded metadata write. `before` is `None` for a created record, and `after` is `None` for a deleted
/// one.
pub struct Written {
    pub key: String,
    pub before: Option<Bytes>,
    pub after: Option<Bytes>,
}

tokio::task_local! {
    static WRITTEN: RefCell<Vec<Written>>;
}

/// Runs `work`, and returns its result together with the metadata writes that it made.
pub async fn recording<T>(work: impl Future<Output = T>) -> (T, Vec<Written>) {
    WRITTEN.scope(RefCell::default(), async { (work.await, WRITTEN.with(RefCell::take)) }).await
}

pub(super) async fn transact(metadata: &SharedMetadata, ops: Vec<Op>) -> Result<(), MetadataError> {
    if WRITTEN.try_with(|_| ()).is_err() {
        return metadata.transact(ops).await.map(drop);
    }
    let mut written = Vec::new();
    for op in &ops {
        let (key, after) = match op {
            // Deletion marks only track progress, so they are not recorded as changes by the caller.
            _ if op.key().starts_with(MARKS) => continue,
            Op::Put { key, value, .. } => (key, Some(value.clone())),
            Op::Delete { key, .. } => (key, None),
            Op::Check { .. } => continue,
        };
        // The previous value is exact for a write that expects a version, because that write fails if another
        // one intervenes.
        let before = metadata.get(key).await?.map(|value| value.bytes);
        written.push(Written { key: key.clone(), before, after });
    }
    metadata.transact(ops).await?;
    WRITTEN.with(|all| {
        let mut all = all.borrow_mut();
        all.extend(written);
        let surplus = all.len().saturating_sub(WRITTEN_MAX);
        all.drain(..surplus);
    });
    Ok(())
}
