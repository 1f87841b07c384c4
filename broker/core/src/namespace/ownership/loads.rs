//! The leader asks every broker for its load, over HTTP.
//!
//! The metadata store holds only what is needed to find brokers, and a summary of their load for brokers that assign a bundle
//! without being the leader (see [`BrokerRecord::summary`]).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};

use super::cluster::Cluster;
use super::directory::Brokers;
use super::report::INTERVAL;
use crate::balance::BrokerRecord;

/// Brokers asked at a time.
const AT_A_TIME: usize = 16;
/// Of a broker that does not answer by then only the summary is known.
const ANSWER_MAX: Duration = Duration::from_secs(3);

impl Cluster {
    /// Runs until the cluster is left.
    pub(super) async fn keep_asking(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stopped.given() => return,
                () = self.draining.given() => return,
                () = self.clock.sleep(INTERVAL) => {}
            }
            let loads = if self.is_leader() { self.ask_all().await } else { Brokers::new() };
            self.directory.tell(loads);
        }
    }

    async fn ask_all(&self) -> Brokers {
        let brokers = self.directory.now();
        let ask = |broker: &BrokerRecord| {
            let broker = broker.clone();
            async move {
                if broker.broker_id == self.id() {
                    return Some(self.report());
                }
                let answer = tokio::select! {
                    answer = self.peers()?.load_of(&broker) => answer,
                    () = self.clock.sleep(ANSWER_MAX) => Err("it did not answer in time".into()),
                };
                let told = answer.inspect_err(|error| {
                    tracing::debug!(broker = broker.broker_id, %error, "ask for the load of a broker");
                });
                Some(BrokerRecord { broker_id: broker.broker_id, ..told.ok()? })
            }
        };
        let answers = stream::iter(brokers.values().map(ask)).buffer_unordered(AT_A_TIME);
        let told = answers.filter_map(|told| async { told });
        told.map(|told| (told.broker_id.clone(), told)).collect().await
    }
}
