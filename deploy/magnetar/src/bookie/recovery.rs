//! Runs the repair tasks of one bookie: the reports of its own damage, and its parts in auto-recovery and in the restore
//! mode.
//!
//! This module only starts and stops those tasks and applies drain requests to the bookie; it does not track
//! under-replicated ledgers.

use std::time::Duration;

use anyhow::Context;
use magnetar_bookie::Bookie;
use magnetar_ledger::Client;
use magnetar_ledger::replication::{AutoRecovery, DamageReporter, Settings, unlisted, watch_drain_request};
use magnetar_ledger::restore::Comparison;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Timeout for stopping auto-recovery. After it, other bookies take over the unfinished work when this
/// process's lease expires.
const STOP_MAX: Duration = Duration::from_secs(3);

/// The running tasks. Dropping this value aborts them.
pub(crate) struct Recovery {
    auto_recovery: Option<AutoRecovery>,
    draining: watch::Receiver<bool>,
    _tasks: JoinSet<()>,
}

impl Recovery {
    /// Starts the tasks for a bookie that is already serving. Without `settings` it takes no part in auto-recovery, but
    /// still reports its damage and follows drain requests.
    pub(crate) async fn start(
        client: Client,
        bookie: &Bookie,
        settings: Option<Settings>,
    ) -> anyhow::Result<Self> {
        let checking = client.clone();
        bookie.set_surplus_check(move |ledger| Box::pin(unlisted::is_surplus(checking.clone(), ledger)));
        let grace = settings.clone().unwrap_or_default().open_ledger_grace;
        let mut tasks = JoinSet::new();
        tasks.spawn(DamageReporter::new(client.clone(), bookie.id().clone(), bookie.damage(), grace).run());
        tasks.spawn(Comparison::new(client.clone(), bookie.id().clone(), bookie.ledger_lister()).run());
        let id = bookie.id().clone();
        let Some(settings) = settings else {
            let (requested, draining) = watch::channel(false);
            tasks.spawn(async move { watch_drain_request(&client, &id, &requested).await });
            return Ok(Self { auto_recovery: None, draining, _tasks: tasks });
        };
        let started =
            AutoRecovery::start(client, id, settings).await.context("cannot start re-replication")?;
        let metrics = started.metrics();
        bookie.add_metrics(move || metrics.render());
        Ok(Self { draining: started.draining(), auto_recovery: Some(started), _tasks: tasks })
    }

    /// Stops the tasks, so that other bookies can take over their work immediately.
    pub(crate) async fn stop(self) {
        let Some(auto_recovery) = self.auto_recovery else { return };
        if tokio::time::timeout(STOP_MAX, auto_recovery.stop()).await.is_err() {
            tracing::warn!(
                "re-replication did not stop in time; other bookies take over when its lease expires"
            );
        }
    }

    /// Keeps the bookie read-only while an operator has requested a drain. Never returns.
    pub(super) async fn follow_draining(&self, bookie: &Bookie) {
        let mut draining = self.draining.clone();
        loop {
            let wanted = *draining.borrow_and_update();
            bookie.set_draining(wanted);
            if draining.changed().await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }
}
