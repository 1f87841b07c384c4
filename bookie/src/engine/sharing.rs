//! Lets the engines share the [tails](crate::body) of entries once the cluster's format version allows it. The previous
//! release cannot read such files, so none is written while an upgrade can still be rolled back.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::SharedMetadata;

use super::Engine;
use super::background::StopSignal;

/// Delay before the format version is read again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

impl<T: Send + 'static> Engine<T> {
    /// Makes the engine store a tail once for all later entries that end with it. Idempotent.
    pub(crate) fn share_tails(&self) {
        self.lock().cache.share_tails();
    }
}

/// Waits for the format version, enables sharing, and ends.
pub(crate) async fn share_tails_when_allowed<T: Send + 'static>(
    engines: Vec<Arc<Engine<T>>>,
    metadata: SharedMetadata,
    clock: SharedClock,
    stop: StopSignal,
) {
    let is_allowed = tokio::select! {
        biased;
        () = stop.wait() => false,
        is_allowed = wait_for_version(&metadata, &clock) => is_allowed,
    };
    if is_allowed {
        for engine in engines {
            engine.share_tails();
        }
    }
}

/// Returns false if the metadata store is closed first.
async fn wait_for_version(metadata: &SharedMetadata, clock: &SharedClock) -> bool {
    let mut changes = format_version::changes(metadata);
    loop {
        match format_version::read(metadata).await {
            Ok(version) if version >= FormatVersion::SHARED_TAILS => return true,
            Ok(_) => {
                if changes.next().await.is_none() {
                    return false;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "could not read the format version; retrying");
                clock.sleep(RETRY_DELAY).await;
            }
        }
    }
}
