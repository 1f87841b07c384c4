//! Generates names for producers that do not specify one.

use std::sync::atomic::{AtomicU64, Ordering};

/// A generator of producer names that are unique in the cluster.
#[derive(Debug)]
pub struct ProducerNames {
    prefix: String,
    next: AtomicU64,
}

impl ProducerNames {
    /// Creates a generator. `prefix` must differ from that of every other broker and every earlier start of
    /// this broker, for example `<cluster>-<start counter>`.
    pub fn new(prefix: impl Into<String>) -> Self {
        ProducerNames { prefix: prefix.into(), next: AtomicU64::new(0) }
    }

    pub(crate) fn next(&self) -> String {
        format!("{}-{}", self.prefix, self.next.fetch_add(1, Ordering::Relaxed))
    }
}
