//! Keeps the last count of the cluster's replicas, so that scrapes and dashboards do not each scan every ledger.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use parking_lot::Mutex;

use super::{Census, Scope, count_replicas};

/// A count is reused for this many times its own duration, and at least for `REUSE_MIN`.
const REUSE_FACTOR: u32 = 20;
const REUSE_MIN: Duration = Duration::from_secs(2);
/// Time for which an expired count is still returned while the next one is running.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// Counts the replicas of the cluster's ledgers.
pub struct Replicas {
    node: Arc<Node>,
    /// The last outcome, and the time at which it expires.
    last: Mutex<Option<(Result<Census, String>, Duration)>>,
    /// The lock that lets a broker run one count at a time.
    counting: Arc<tokio::sync::Mutex<()>>,
    /// The time at which the latest count began.
    started: Mutex<Duration>,
}

impl Replicas {
    /// The usual time for which a caller waits for a new count. It is well below Prometheus's default scrape timeout.
    pub const WAIT: Duration = Duration::from_secs(2);

    pub fn new(node: &Arc<Node>) -> Self {
        Replicas {
            node: Arc::clone(node),
            last: Mutex::default(),
            counting: Arc::default(),
            started: Mutex::default(),
        }
    }

    fn valid_at(&self, time: Duration) -> Option<Result<Census, String>> {
        let last = self.last.lock();
        last.as_ref().filter(|(_, expires)| time < *expires).map(|(outcome, _)| outcome.clone())
    }

    /// Returns the previous outcome if the running count has taken too long already for another caller to wait for it.
    fn overdue_at(&self, now: Duration, wait: Duration) -> Option<Result<Census, String>> {
        (now >= *self.started.lock() + wait).then(|| self.latest_at(now))
    }

    fn latest_at(&self, now: Duration) -> Result<Census, String> {
        let outcome = self.valid_at(now.saturating_sub(GRACE_PERIOD));
        outcome.unwrap_or_else(|| Err("the replicas are still being counted".to_owned()))
    }

    /// Counts the replicas in `scope` now. Returns the reason if they are unknown.
    pub async fn count(&self, scope: Scope<'_>) -> Result<Census, String> {
        let _turn = self.counting.lock().await;
        self.count_in_turn(scope).await
    }

    /// Returns a recent count of the cluster's replicas, or the reason why they are unknown. Takes `wait` at most.
    pub async fn recent(self: &Arc<Self>, wait: Duration) -> Result<Census, String> {
        if let Some(outcome) = self.valid_at(self.node.clock.now()) {
            return outcome;
        }
        // The count runs in a task of its own, because in a large cluster it outlasts every caller.
        if let Ok(turn) = Arc::clone(&self.counting).try_lock_owned() {
            let replicas = Arc::clone(self);
            tokio::spawn(async move {
                _ = replicas.count_in_turn(Scope::Cluster).await;
                drop(turn);
            });
        } else if let Some(outcome) = self.overdue_at(self.node.clock.now(), wait) {
            return outcome;
        }
        tokio::select! {
            biased;
            _ = self.counting.lock() => {}
            () = self.node.clock.sleep(wait) => {}
        }
        self.latest_at(self.node.clock.now())
    }

    async fn count_in_turn(&self, scope: Scope<'_>) -> Result<Census, String> {
        let client = self.node.ledgers.as_ref().ok_or("this broker has no bookies")?;
        let started = self.node.clock.now();
        *self.started.lock() = started;
        let outcome = count_replicas(client, scope).await.map_err(|error| error.to_string());
        if matches!(scope, Scope::Cluster) {
            let now = self.node.clock.now();
            let reuse =
                if outcome.is_ok() { REUSE_MIN.max(REUSE_FACTOR * (now - started)) } else { REUSE_MIN };
            *self.last.lock() = Some((outcome.clone(), now + reuse));
        }
        outcome
    }
}
