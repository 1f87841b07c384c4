//! Knows whether the metadata store has fallen silent, so that only the first request of an outage waits for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::SharedMetadata;
use crate::clock::SharedClock;
use crate::layout;

/// The one place in a server that says whether the metadata store responds. Clones share the state.
///
/// A store that fails at once is not silent, because nobody has to wait for it.
#[derive(Clone, Default)]
pub struct SilenceWatch(Arc<AtomicBool>);

impl SilenceWatch {
    /// Time without an answer after which the store counts as silent.
    pub const TIMEOUT: Duration = Duration::from_secs(2);

    pub fn is_silent(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that a request got no answer within [`Self::TIMEOUT`]. The store is silent until it responds to a probe.
    pub fn note_timeout(&self, store: &SharedMetadata, clock: &SharedClock) {
        if self.0.swap(true, Ordering::Relaxed) {
            return;
        }
        let state = Arc::downgrade(&self.0);
        let store = Arc::clone(store);
        let clock = Arc::clone(clock);
        tokio::spawn(async move {
            loop {
                let began_at = clock.now();
                let is_answered = store.get(layout::INSTANCE_ID).await.is_ok();
                let Some(is_silent) = state.upgrade() else { return };
                if is_answered || clock.now() < began_at + Self::TIMEOUT {
                    return is_silent.store(false, Ordering::Relaxed);
                }
            }
        });
    }
}
