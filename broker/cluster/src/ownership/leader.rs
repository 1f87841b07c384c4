//! Elects the leader, which assigns bundles. The leader is the broker whose lease holds the leader key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError};

use super::cluster::Cluster;
use super::record::LeaderRecord;
use crate::balance::BrokerRecord;
use crate::lookup::Owner;

/// Interval at which the election is checked even without a watch event.
const ELECTION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Cluster {
    /// Reads the current leader's id from the metadata store. The leader key expires together with the
    /// leader's bundles, so a broker that finds those bundles released never sees the dead broker as leader.
    #[magnetar_common::boxed]
    pub async fn current_leader(&self) -> Result<Option<String>, StoreError> {
        let Some(found) = self.metadata.get(layout::LEADER_BROKER).await? else { return Ok(None) };
        let key = layout::LEADER_BROKER.to_owned();
        let corrupt = |error: serde_json::Error| StoreError::Corrupt { key, reason: error.to_string() };
        let record: LeaderRecord = serde_json::from_slice(&found.bytes).map_err(corrupt)?;
        Ok(Some(record.broker_id))
    }

    /// Returns the addresses of the current leader.
    pub async fn leader_addresses(&self) -> Result<Owner, StoreError> {
        let failed = |reason: &str| StoreError::Unplaced(reason.into());
        let leader = self.current_leader().await?.ok_or_else(|| failed("there is no leader"))?;
        let leader = self.directory().now().get(&leader).map(BrokerRecord::addresses);
        leader.ok_or_else(|| failed("the leader is not registered"))
    }

    /// Returns whether this broker was the leader at the last election check.
    pub fn is_leader(&self) -> bool {
        self.leading.load(Ordering::Acquire)
    }

    /// Tries to become the leader whenever there is none and this broker does not stand aside, until the broker stops.
    pub(super) async fn run_elections(self: Arc<Self>) {
        let mut changes = self.metadata.watch(layout::LEADER_BROKER);
        let mut session = self.session.subscribe();
        loop {
            let leads = self.run_for_leader().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "could not take part in the leader election; retrying");
                false
            });
            if self.leading.swap(leads, Ordering::AcqRel) != leads {
                let change = if leads { "became" } else { "is no longer" };
                tracing::info!(broker = self.id(), leads, "this broker {change} the leader");
            }
            tokio::select! {
                () = self.stopped.triggered() => return,
                event = changes.next() => if event.is_none() { return },
                changed = session.changed() => if changed.is_err() { return },
                () = self.clock.sleep(ELECTION_CHECK_INTERVAL) => {}
            }
        }
    }

    async fn run_for_leader(&self) -> Result<bool, StoreError> {
        let key = layout::LEADER_BROKER;
        let Some(lease) = self.session.borrow().filter(|_| !self.draining.is_triggered()) else {
            return Ok(false);
        };
        let record = LeaderRecord {
            broker_id: self.id().to_owned(),
            service_url: self.record.web_service_url.clone(),
        };
        let json = serde_json::to_vec(&record).map_err(|error| StoreError::Invalid(error.to_string()))?;
        let found = self.metadata.get(key).await?;
        if self.is_aside() {
            if let Some(found) = found.filter(|found| found.bytes == json) {
                self.metadata.delete(key, Expect::Version(found.version)).await?;
            }
            return Ok(false);
        }
        let expect = match found {
            Some(found) if found.lease == Some(lease) => return Ok(true),
            // The key was written under this broker's previous lease.
            Some(found) if found.bytes == json => Expect::Version(found.version),
            Some(_) => return Ok(false),
            None => Expect::Missing,
        };
        match self.metadata.put_ephemeral(key, json.into(), expect, lease).await {
            Ok(_) => Ok(true),
            Err(MetadataError::Conflict { .. } | MetadataError::LeaseLost) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
