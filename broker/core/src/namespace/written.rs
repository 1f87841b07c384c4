//! Which records a piece of work has written, with what they held before: for the audit log.
//!
//! The list belongs to the task, as a span of the log does, so that a handler cannot forget to pass it on.

use std::cell::RefCell;

use bytes::Bytes;
use magnetar_common::metadata::{MetadataError, Op, SharedMetadata};

use super::marks::MARKS;

/// Deleting a tenant by force writes records of all its topics; the last ones are kept, which are those of the tenant.
const WRITTEN_MAX: usize = 16;

/// `None`: there was, or is, no such record.
pub struct Written {
    pub key: String,
    pub before: Option<Bytes>,
    pub after: Option<Bytes>,
}

tokio::task_local! {
    static WRITTEN: RefCell<Vec<Written>>;
}

/// Does the work, and tells what it wrote.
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
            // A mark records how far a deletion has come. It is not one of the things that the caller changed.
            _ if op.key().starts_with(MARKS) => continue,
            Op::Put { key, value, .. } => (key, Some(value.clone())),
            Op::Delete { key, .. } => (key, None),
            Op::Check { .. } => continue,
        };
        // Exact for a write that expects a version: it fails if another one came in between.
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
