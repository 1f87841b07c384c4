//! Runs auto-recovery inside a bookie's process: the auditor, the replication worker and the integrity check.
//!
//! This module only starts and stops those tasks and applies drain requests to the bookie; it does not track
//! under-replicated ledgers.

use std::time::Duration;

use anyhow::Context;
use magnetar_bookie::{Bookie, FoundDamage, Welcome};
use magnetar_ledger::Client;
use magnetar_ledger::replication::{AutoRecovery, Settings, rejoin};

/// Timeout for stopping auto-recovery. After it, other bookies take over the unfinished work when this
/// process's lease expires.
const STOP_MAX: Duration = Duration::from_secs(3);

/// The running auto-recovery tasks.
pub(super) struct Recovery(AutoRecovery);

impl Recovery {
    /// Starts auto-recovery for a bookie that is already serving.
    pub(super) async fn start(client: Client, bookie: &Bookie, settings: Settings) -> anyhow::Result<Self> {
        let damage: FoundDamage = bookie.found_damage();
        let damaged = Box::new(move || damage.entries());
        let recovery = AutoRecovery::start(client, bookie.id().clone(), settings, damaged);
        let recovery = recovery.await.context("cannot start re-replication")?;
        let metrics = recovery.metrics();
        bookie.add_metrics(move || metrics.render());
        Ok(Self(recovery))
    }

    /// Stops auto-recovery, so that other bookies can take over its work immediately.
    pub(super) async fn stop(self) {
        if tokio::time::timeout(STOP_MAX, self.0.stop()).await.is_err() {
            tracing::warn!(
                "re-replication did not stop in time; other bookies take over when its lease expires"
            );
        }
    }
}

/// Returns a startup hook for a bookie without data. If ledgers still reference the bookie's id, the hook
/// marks them for re-replication before the bookie serves under that id.
pub(super) fn welcome(client: Client) -> Welcome {
    Box::new(move |bookie| {
        Box::pin(async move {
            match rejoin::before_serving(&client, &bookie).await {
                Ok(0) => Ok(()),
                Ok(ledgers) => {
                    tracing::warn!(%bookie, ledgers, "existing ledgers reference this bookie, which has no data; they are marked for \
                         re-replication");
                    Ok(())
                }
                Err(error) => Err(error.to_string()),
            }
        })
    })
}

/// Keeps the bookie read-only while an operator has requested a drain. Never returns.
pub(super) async fn follow_draining(recovery: Option<&Recovery>, bookie: &Bookie) {
    if let Some(Recovery(recovery)) = recovery {
        let mut draining = recovery.draining();
        loop {
            let wanted = *draining.borrow_and_update();
            bookie.set_draining(wanted);
            if draining.changed().await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}
