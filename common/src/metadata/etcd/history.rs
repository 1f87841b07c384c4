//! Tracks the newest known revision of the etcd cluster, and detects a restore from a backup.
//!
//! After a restore, revisions continue from the backup's revision. A watch from the newest known revision
//! would miss every change until that number is reached again, and leases may exist without their keys.

use crate::restore_mode::DetectedRestores;
use etcd_client::ResponseHeader;
use std::sync::Arc;
use tokio::sync::watch;

/// A snapshot of this client's knowledge of the etcd cluster: its id, newest revision and number of restores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterView {
    /// The newest known revision. No caller of this store has seen a later change.
    pub(super) newest: i64,
    /// Number of restores from a backup that this process has detected.
    restores: u64,
    cluster: u64,
}

/// A tracker of the cluster's newest revision that detects restores. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    known: Arc<watch::Sender<ClusterView>>,
    detected: Arc<DetectedRestores>,
}

impl History {
    /// Returns the current state. Call this before sending a request whose response is passed to
    /// [`observe`](Self::observe).
    pub(super) fn known(&self) -> ClusterView {
        *self.known.borrow()
    }

    pub(super) fn detected_restores(&self) -> &DetectedRestores {
        &self.detected
    }

    /// Records the revision in the header of a linearizable read or a write, and detects a restore. `before`
    /// is the state from before the request was sent.
    pub(super) fn observe(&self, before: ClusterView, header: &ResponseHeader) {
        self.learn(before, header.cluster_id(), header.revision());
    }

    fn learn(&self, before: ClusterView, cluster: u64, revision: i64) {
        let restored = self.known.send_if_modified(|known| {
            // The response to a request that was sent before the last detected restore is ignored.
            if before.restores != known.restores {
                return false;
            }
            let another = known.cluster != 0 && known.cluster != cluster;
            known.cluster = cluster;
            if revision < before.newest || another {
                self.detected.add();
                known.restores += 1;
                known.newest = revision;
                return true;
            }
            known.newest = known.newest.max(revision);
            false
        });
        if restored {
            tracing::warn!(
                revision,
                known = before.newest,
                "etcd was restored to an older state; rereading all metadata and revoking this process's \
                 leases"
            );
        }
    }

    /// Raises the newest known revision to `revision`, which may come from a lagging member. Does nothing if
    /// a restore was detected since `before`.
    pub(super) fn raise(&self, before: ClusterView, revision: i64) {
        self.known.send_if_modified(|known| {
            if before.restores == known.restores {
                known.newest = known.newest.max(revision);
            }
            false
        });
    }

    /// Resolves once a restore is detected after the snapshot `known` was taken. Cancel-safe.
    pub(super) async fn restored_since(&self, known: ClusterView) {
        // `self` owns the sender, so waiting cannot fail.
        let _ = self.known.subscribe().wait_for(|now| now.restores != known.restores).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn a_revision_older_than_the_one_known_at_request_time_is_a_restore() {
        let history = History::default();
        let start = history.known();
        history.learn(start, 7, 100);
        let before = history.known();
        // Responses to concurrent requests may arrive out of order.
        history.learn(start, 7, 90);
        history.learn(before, 7, 120);
        assert_eq!((history.known().newest, history.restored_since(before).now_or_never()), (120, None));

        let late = history.known();
        history.learn(late, 7, 50);
        assert_eq!((history.known().newest, history.restored_since(before).now_or_never()), (50, Some(())));
        // Responses to requests from before the restore are ignored.
        let after = history.known();
        history.learn(late, 7, 51);
        history.learn(late, 7, 130);
        assert_eq!(history.known(), after);
        history.raise(late, 900);
        assert_eq!(history.known(), after);
        history.learn(after, 8, 60);
        assert_eq!(history.restored_since(after).now_or_never(), Some(()), "another cluster");
    }
}
