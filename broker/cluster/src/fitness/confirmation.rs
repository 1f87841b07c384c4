//! Delays the confirmation of a change until no broker acts on a view without it.
//!
//! A broker that does not acknowledge the change is waited out. Its last proof without the change began before the change. Once
//! this broker has had the metadata store for one more [`VALIDITY`], its [report](super::Report) keeps the other one from
//! claiming an outage of all, and a claim from before that moment ends after another [`VALIDITY`].
//!
//! A broker that refuses the connection counts as ended. Every change would otherwise be slow after a crash, just when the
//! clients declare their queues again.

use std::time::Duration;

use futures::future::{join, join_all};
use magnetar_broker_metadata::namespace::StoreError;

use super::roster;
use super::view::{SYNC_INTERVAL, VALIDITY};
use crate::balance::BrokerRecord;
use crate::calls::{Call, routes};
use crate::jobs::within;
use crate::lookup::Owner;
use crate::node::Node;
use crate::ownership::Cluster;

/// Time after which a broker is asked again.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time after which a change fails, because this broker has lost the metadata store itself.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a broker that has lost its lease may still have a valid view.
const DEPARTURE_TIME: Duration = VALIDITY.saturating_mul(2).saturating_add(SYNC_INTERVAL);

impl Node {
    /// Returns once every broker has the policies that are stored now, or removes no message until it has them.
    #[magnetar_common::boxed]
    pub async fn confirm_policies(&self) -> Result<(), StoreError> {
        self.confirm_by(&routes::catch_up(), self.fitness.view.catch_up(self.clock.now())).await
    }

    /// Returns once every broker has the users and rules that are stored now, or has no valid view.
    #[magnetar_common::boxed]
    pub async fn confirm_records(&self) -> Result<(), StoreError> {
        // This broker's copy has its own changes.
        self.confirm_by(&routes::catch_up_on_records(), async {}).await
    }

    async fn confirm_by(
        &self,
        call: &Call<()>,
        own_part: impl Future<Output = ()>,
    ) -> Result<(), StoreError> {
        let ask = |broker: Owner| async move {
            let Err(error) = self.calls.call(&broker, call).await.required() else { return true };
            // A broker of an earlier release or a misconfigured one would reject every attempt.
            let is_rejected = error.is_from_live_broker() && error.status().is_none_or(|status| status < 500);
            is_rejected || error.has_broker_ended()
        };
        self.wait_for_brokers(own_part, |_| true, ask).await
    }

    /// Returns once a change that this broker has stored and applied is in force at all brokers that announce a protocol.
    /// `ask` makes one attempt, and returns whether that broker has the change or no longer runs.
    pub async fn confirm_with<F: Future<Output = bool>>(
        &self,
        announcement: &str,
        ask: impl Fn(Owner) -> F,
    ) -> Result<(), StoreError> {
        self.wait_for_brokers(async {}, |broker| broker.protocols.contains_key(announcement), ask).await
    }

    async fn wait_for_brokers<F: Future<Output = bool>>(
        &self,
        own_part: impl Future<Output = ()>,
        is_concerned: impl Fn(&BrokerRecord) -> bool,
        ask: impl Fn(Owner) -> F,
    ) -> Result<(), StoreError> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let changed_at = self.clock.now();
        let ask = &ask;
        let acknowledged = |broker: Owner| async move {
            while within(&self.clock, CALL_TIMEOUT, ask(broker.clone())).await != Some(true) {
                self.clock.sleep(RETRY_DELAY).await;
            }
        };
        let all_acknowledged = async {
            let brokers = self.brokers_with_views(cluster, &is_concerned).await;
            join(own_part, join_all(Vec::from_iter(brokers.into_iter().map(acknowledged)))).await;
        };
        let waited_out = async {
            self.fitness.view.synced_since(changed_at + VALIDITY).await;
            self.clock.sleep(VALIDITY).await;
        };
        tokio::select! {
            biased;
            () = all_acknowledged => Ok(()),
            () = waited_out => Ok(()),
            () = self.clock.sleep(CONFIRMATION_TIMEOUT) => Err(StoreError::Metadata(
                "the change is stored, but some brokers may not have it yet; repeat the request".into(),
            )),
        }
    }

    /// Returns the other brokers that are registered, and those that have just lost their lease.
    async fn brokers_with_views(
        &self,
        cluster: &Cluster,
        is_concerned: &impl Fn(&BrokerRecord) -> bool,
    ) -> Vec<Owner> {
        let is_wanted = |broker: &&BrokerRecord| broker.broker_id != cluster.id() && is_concerned(broker);
        let mut brokers =
            Vec::from_iter(cluster.directory().now().values().filter(is_wanted).map(BrokerRecord::addresses));
        let departed = cluster.directory().departed_since(self.clock.now().saturating_sub(DEPARTURE_TIME));
        for broker in Vec::from_iter(departed.iter().filter(is_wanted)) {
            if !roster::has_shut_down(&self.metadata, &broker.broker_id).await {
                brokers.push(broker.addresses());
            }
        }
        brokers
    }
}
