//! Collects the brokers' load reports on the leader, over HTTP.
//!
//! The metadata store holds only the brokers' addresses and a load summary, which brokers use when they
//! assign a bundle without being the leader (see [`BrokerRecord::summary`]).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};

use super::cluster::Cluster;
use super::directory::Brokers;
use super::report::INTERVAL;
use crate::balance::BrokerRecord;

/// Maximum number of brokers that are polled concurrently.
const CONCURRENCY: usize = 16;
/// Timeout for a broker's load report. Without a report, the leader uses the summary in the broker's
/// registration.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Periodically collects load reports while this broker is the leader. Runs until the broker drains or
    /// stops.
    pub(super) async fn poll_loads(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stopped.triggered() => return,
                () = self.draining.triggered() => return,
                () = self.clock.sleep(INTERVAL) => {}
            }
            let loads = if self.is_leader() { self.fetch_reports().await } else { Brokers::new() };
            self.directory.set_loads(loads);
        }
    }

    async fn fetch_reports(&self) -> Brokers {
        let brokers = self.directory.now();
        let ask = |broker: &BrokerRecord| {
            let broker = broker.clone();
            async move {
                if broker.broker_id == self.id() {
                    return Some(self.report());
                }
                let answer = tokio::select! {
                    answer = self.peers()?.load_of(&broker) => answer,
                    () = self.clock.sleep(REPORT_TIMEOUT) => Err("the request timed out".into()),
                };
                let report = answer.inspect_err(|error| {
                    tracing::debug!(broker = broker.broker_id, %error, "could not fetch the broker's load report; using the summary in its registration");
                });
                Some(BrokerRecord { broker_id: broker.broker_id, ..report.ok()? })
            }
        };
        let answers = stream::iter(brokers.values().map(ask)).buffer_unordered(CONCURRENCY);
        let reports = answers.filter_map(|report| async { report });
        reports.map(|report| (report.broker_id.clone(), report)).collect().await
    }
}
