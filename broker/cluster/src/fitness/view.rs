//! Keeps the age of this broker's view of the metadata store.
//!
//! Every second, the watches prove that they have all changes. The view is then valid for [`VALIDITY`], and work that removes
//! or routes messages runs only under a valid view. A broker that makes a change confirms it only after every other
//! broker has it or has an invalid view; see [`confirmation`](super::confirmation).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::records::RecordStore;
use magnetar_broker_topic::Validity;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use tokio::sync::{Notify, watch};

use crate::guards;
use crate::loading::POLICY_PREFIXES;
use crate::node::Node;

pub(super) const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a view is valid after the start of its last proof. It outlasts one proof that is lost.
pub(super) const VALIDITY: Duration = Duration::from_secs(3);
/// Maximum number of proofs in flight. A new one begins while earlier ones wait, because those may hang on a failed member.
const SYNCS_MAX: usize = 32;
/// Maximum time that a message waits for a valid view before it is rejected.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(10);

pub struct View {
    /// The validity of the events that the watches have queued.
    pub watches: Arc<Validity>,
    /// The validity of the policies that the loaded topics have, which follows that of the watches.
    pub policies: Arc<Validity>,
    /// The start of the latest successful proof.
    synced_at: watch::Sender<Option<Duration>>,
    requested: Notify,
}

impl View {
    pub(super) fn new(policies: Arc<Validity>) -> Self {
        View {
            watches: Arc::default(),
            policies,
            synced_at: watch::Sender::new(None),
            requested: Notify::new(),
        }
    }

    pub(super) fn synced_at(&self) -> Option<Duration> {
        *self.synced_at.borrow()
    }

    /// Waits for a successful proof that began at or after `time`.
    pub(super) async fn synced_since(&self, time: Duration) {
        _ = self.synced_at.subscribe().wait_for(|synced_at| *synced_at >= Some(time)).await;
    }

    /// Proves the view at once, and waits until the loaded topics have every change of policies that was complete at `now`.
    pub async fn catch_up(&self, now: Duration) {
        if self.watches.is_unlimited() {
            return;
        }
        self.requested.notify_one();
        self.synced_since(now).await;
        self.policies.beyond(self.watches.until() - Duration::from_nanos(1)).await;
    }

    /// Extends the validity without a proof, because no broker had the metadata store at `time`.
    pub(super) fn outlast_outage(&self, time: Duration) {
        self.watches.extend(time + VALIDITY);
    }

    /// Proves the view periodically and on request. Never returns.
    pub(super) async fn keep_current(&self, metadata: &SharedMetadata, clock: &SharedClock) {
        let records = RecordStore::prefix();
        let prefixes = Vec::from_iter(POLICY_PREFIXES.into_iter().chain([records.as_str()]));
        let sync = |began| {
            let synced = metadata.sync_watches(&prefixes);
            async move { synced.await.map(|()| began) }
        };
        let mut syncs = FuturesUnordered::new();
        let mut due = clock.sleep(Duration::ZERO);
        loop {
            let has_room = syncs.len() < SYNCS_MAX;
            tokio::select! {
                biased;
                Some(synced) = syncs.next() => match synced {
                    Ok(began) => self.on_synced(began),
                    Err(error) => tracing::debug!(%error, "could not prove that the watches are current; retrying"),
                },
                () = &mut due, if has_room => {
                    due = clock.sleep(SYNC_INTERVAL);
                    syncs.push(sync(clock.now()));
                }
                () = self.requested.notified(), if has_room => syncs.push(sync(clock.now())),
            }
        }
    }

    fn on_synced(&self, began: Duration) {
        // The validity always moves, so that its followers handle the events that this proof has waited for.
        self.watches.extend((began + VALIDITY).max(self.watches.until() + Duration::from_nanos(1)));
        self.synced_at.send_modify(|synced_at| *synced_at = Some(began).max(*synced_at));
    }
}

impl Node {
    /// Makes the view invalid until its first proof. A broker in a cluster calls this before it follows any watch.
    pub fn distrust_view(&self) {
        let view = &self.fitness.view;
        for validity in [&*view.watches, &*view.policies, &self.records.validity] {
            validity.expire();
        }
    }

    /// Returns whether messages may be routed by this broker's copies of the records.
    pub fn may_route(&self) -> bool {
        !guards::ROUTING_NEEDS_CURRENT_RECORDS.stops(!self.records.validity.holds_at(self.clock.now()))
    }

    /// Waits until messages may be routed by this broker's copies of the records.
    pub async fn wait_until_routable(&self) -> Result<(), StoreError> {
        let valid = async {
            while !self.may_route() {
                self.records.validity.beyond(self.clock.now()).await;
            }
        };
        let late =
            || StoreError::Metadata("this broker has no current view of etcd; connect to another one".into());
        crate::jobs::within(&self.clock, ROUTING_TIMEOUT, valid).await.ok_or_else(late)
    }
}
