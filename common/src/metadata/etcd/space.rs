//! Logs etcd's NOSPACE alarm, which means that its database is full. Every process logs it, including those
//! that write nothing.

use super::failure::{self, FULL};
use super::link::{Link, with_timeout};
use etcd_client::{AlarmAction, AlarmType, Error};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval between two checks of etcd's alarm status.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The last known state of etcd's NOSPACE alarm. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(super) struct SpaceAlarm {
    full: Arc<AtomicBool>,
}

impl SpaceAlarm {
    /// Records the alarm if a request failed because the database is full.
    pub(super) fn failed(&self, error: &Error) {
        if failure::full(error) {
            self.set_full(true);
        }
    }

    /// Records that etcd has accepted a put that was sent alone during the alarm. In etcd 3.6.9, only `root` can learn in
    /// another way that the alarm has ended.
    pub(super) fn accepted_put(&self) {
        self.set_full(false);
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    fn set_full(&self, full: bool) {
        match (self.full.swap(full, Ordering::Relaxed), full) {
            (false, true) => tracing::error!("{FULL}"),
            (true, false) => tracing::info!("etcd's NOSPACE alarm is cleared; writes are accepted again"),
            _ => {}
        }
    }
}

/// Polls the current member's alarm status periodically. Never returns.
pub(super) async fn watch(link: Link) {
    loop {
        link.clock().sleep(CHECK_INTERVAL).await;
        // Errors are ignored here, because the regular requests that fail report them.
        if let Some(Ok(is_full)) = with_timeout(&**link.clock(), REQUEST_TIMEOUT, read_alarm(&link)).await {
            link.space().set_full(is_full);
        }
    }
}

/// Returns whether the alarm is raised. The status comes first, because listing the alarms writes to etcd's log.
async fn read_alarm(link: &Link) -> Result<bool, Error> {
    let mut maintenance = link.client().maintenance_client();
    match maintenance.status().await {
        Ok(status) => Ok(status.errors().iter().any(|error| error.contains("NOSPACE"))),
        // In etcd 3.6.0 to 3.6.11, only `root` may read the status.
        Err(error) if failure::denied(&error) => {
            let listed = maintenance.alarm(AlarmAction::Get, AlarmType::Nospace, None).await?;
            Ok(!listed.alarms().is_empty())
        }
        Err(error) => Err(error),
    }
}
