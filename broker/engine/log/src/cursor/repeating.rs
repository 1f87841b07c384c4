//! Repeats the creation or the deletion of a cursor until its outcome is known.
//!
//! A write without a response may have taken effect. If its caller gave up, the topic could serve a subscription that is
//! no longer stored, or fail to know one that is.

use std::time::Duration;

use magnetar_common::metadata::MetadataError;

use super::error::CursorError;
use crate::managed_ledger::MlEnv;

/// Delay between the reads that wait for the end of an outage.
const PROBE_DELAY: Duration = Duration::from_millis(500);

/// Number of failures in a row after which a store that answers reads counts as refusing the write, as a full one does.
/// The first failure may have been the end of an outage.
const FAILURES_MAX: u32 = 2;

/// The failures of one write since the metadata store last failed to answer a read.
#[derive(Default)]
pub(super) struct Failures(u32);

impl Failures {
    /// Returns whether the write of `key` must be repeated after this error. Waits until the metadata store answers.
    pub(super) async fn must_repeat(&mut self, env: &MlEnv, key: &str, error: &CursorError) -> bool {
        if !matches!(error, CursorError::Metadata(MetadataError::Unavailable(_))) {
            return false;
        }
        self.0 += 1;
        while let Err(MetadataError::Unavailable(_)) = env.metadata.get(key).await {
            self.0 = 0;
            env.clock.sleep(PROBE_DELAY).await;
        }
        self.0 < FAILURES_MAX
    }
}
