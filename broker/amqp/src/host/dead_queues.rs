//! Removes the records of the queues that were in the memory of a broker that has failed.
//!
//! A lease cannot do that quickly, because it would also end during an outage of the metadata store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_core::jobs::Job;
use magnetar_broker_core::service::BrokerService;

use crate::Amqp;
use crate::topology::Home;

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of rounds in a row for which a broker must be missing. One that has only lost its lease returns sooner.
const MISSING_ROUNDS: u32 = 7;
/// Number of rounds between two searches for the queues of brokers that this one has never seen.
const SEARCH_ROUNDS: u64 = 30;

pub(crate) struct RemoveDeadQueues {
    amqp: Amqp,
    /// The number of rounds for which each other broker has been missing, by its URL.
    missing: BTreeMap<String, u32>,
    rounds: u64,
}

impl RemoveDeadQueues {
    pub(crate) fn new(amqp: &Amqp) -> Self {
        RemoveDeadQueues { amqp: amqp.clone(), missing: BTreeMap::new(), rounds: 0 }
    }

    /// Returns whether all queues of a broker are gone.
    async fn remove_queues_of(&self, url: &str) -> bool {
        let home = Home::Memory(url.to_owned());
        for queue in self.amqp.state.topology.queues_where(|queue| queue.record.home == home) {
            if self.amqp.broker_at(url).is_some() {
                return false;
            }
            if let Err(error) = self.amqp.service.records.delete_if_unchanged(&queue.key()).await {
                tracing::warn!(%error, "could not remove a transient AMQP queue of a failed broker; retrying");
                return false;
            }
        }
        true
    }
}

impl Job for RemoveDeadQueues {
    fn interval(&mut self, _: &BrokerService) -> Duration {
        INTERVAL
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        if self.rounds.is_multiple_of(SEARCH_ROUNDS) {
            for queue in self.amqp.state.topology.queues_where(|queue| !queue.is_stored()) {
                if let Home::Memory(url) = &queue.record.home {
                    self.missing.entry(url.clone()).or_default();
                }
            }
        }
        self.rounds += 1;
        self.missing.remove(&service.advertised.http_url);
        // The list of brokers means nothing while this broker is not in it itself.
        let is_member = service.cluster.as_ref().is_none_or(|cluster| cluster.is_in_session());
        for rounds in self.missing.values_mut() {
            *rounds = if is_member { rounds.saturating_add(1) } else { 0 };
        }
        for broker in self.amqp.other_brokers() {
            self.missing.insert(broker.http_url, 0);
        }
        let dead = self.missing.iter().filter(|(_, rounds)| **rounds >= MISSING_ROUNDS);
        for url in BTreeSet::from_iter(dead.map(|(url, _)| url.clone())) {
            if self.remove_queues_of(&url).await {
                self.missing.remove(&url);
            }
        }
    }
}
