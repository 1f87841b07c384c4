//! Handles WATCH_TC_ASSIGNMENTS, with which Pulsar 5 clients follow the brokers of the transaction coordinators.

use std::time::Duration;

use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::transactions::assignments;
use magnetar_proto_pulsar::api::{
    CommandWatchTcAssignmentsUpdate as Update, ServerError, TcAssignment, TcAssignmentsSnapshot,
};

use crate::connection::context::Context;

/// Maximum number of watches on one connection. A client needs one.
pub(crate) const WATCHES_MAX: usize = 16;

/// Interval between checks for coordinators that have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A request from a client, with the id that the client chose for its watch.
pub(crate) enum WatchRequest {
    Open(u64),
    Close(u64),
}

impl Context {
    pub(crate) fn on_coordinator_watch(&self, request: WatchRequest) {
        let watch_id = match request {
            WatchRequest::Open(watch_id) => watch_id,
            WatchRequest::Close(watch_id) => return self.coordinator_watches.stop(watch_id),
        };
        let Some(stop) = self.coordinator_watches.begin(watch_id) else {
            let message = format!(
                "a connection may have at most {WATCHES_MAX} watches of the transaction coordinators"
            );
            let error = Some(ServerError::NotAllowedError as i32);
            return self.send(Update { watch_id, snapshot: None, error, message: Some(message) });
        };
        let context = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stop.triggered() => {}
                () = context.watch_coordinators(watch_id) => {}
            }
        });
    }

    /// Sends a snapshot now, and again after each change. A coordinator that has no broker keeps its last one, because
    /// the client never uses a coordinator that its first snapshot omits. For the same reason, a watch keeps the number
    /// of coordinators with which it began.
    async fn watch_coordinators(&self, watch_id: u64) {
        let count = self.service.transactions.count();
        let mut known: Vec<Option<Owner>> = vec![None; count as usize];
        loop {
            // An error would fail the client's start, so the lookup is repeated instead.
            let found = assignments(&self.service.transactions).await.unwrap_or_default();
            let before = known.clone();
            for (known, found) in known.iter_mut().zip(found.iter()).filter(|(_, found)| found.is_some()) {
                known.clone_from(found);
            }
            if known != before {
                let assignment = |(coordinator, owner): (u64, &Option<Owner>)| {
                    let owner = owner.clone()?;
                    Some(TcAssignment {
                        coordinator,
                        broker_url: Some(owner.broker_url),
                        broker_url_tls: owner.broker_url_tls,
                    })
                };
                let snapshot = TcAssignmentsSnapshot {
                    parallelism: count,
                    assignments: (0..).zip(&known).filter_map(assignment).collect(),
                };
                self.send(Update { watch_id, snapshot: Some(snapshot), error: None, message: None });
            }
            self.service.clock.sleep(POLL_INTERVAL).await;
        }
    }
}
