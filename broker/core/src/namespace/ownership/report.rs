//! Measures this broker's load every few seconds. The leader asks for it; the metadata store gets a summary when it has changed
//! noticeably.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::{Handle, TopicStats};
use magnetar_common::topic_name::TopicName;

use super::cluster::Cluster;
use crate::balance::{BUNDLE_LOAD, BrokerRecord, BundleStats};

/// Between two measurements.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// Topics asked at a time.
const AT_A_TIME: usize = 32;
/// A topic that does not answer by then is left out of this report.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The load as it is registered.
struct Told {
    load: f64,
    /// When; `None`: with the registration itself.
    at: Option<Duration>,
}

impl Told {
    /// A change of less than this share, or of less than two unused bundles, moves nothing.
    const SHARE: f64 = 0.25;
    const BUNDLES: f64 = 2.0 * BUNDLE_LOAD;
    /// Between two writes, however the load swings.
    const REST: Duration = Duration::from_secs(30);

    fn is_due(&self, now: Duration, load: f64) -> bool {
        let rested = self.at.is_none_or(|at| now.saturating_sub(at) >= Self::REST);
        rested && (load - self.load).abs() >= (self.load * Self::SHARE).max(Self::BUNDLES)
    }
}

impl Cluster {
    /// Measures until the cluster is left. A summary that cannot be written is tried again with the next measurement.
    pub(super) async fn keep_reporting(self: Arc<Self>) {
        let mut told = Told { load: 0.0, at: None };
        loop {
            tokio::select! {
                () = self.stopped.given() => return,
                () = self.draining.given() => return,
                () = self.clock.sleep(INTERVAL) => {}
            }
            let report = self.measure().await;
            let (now, load) = (self.clock.now(), report.load());
            *self.reported.lock() = report;
            let Some(lease) = *self.session.borrow() else { continue };
            if self.draining.is_given() {
                return;
            }
            if told.is_due(now, load) {
                match self.announce(lease).await {
                    Ok(()) => told = Told { load, at: Some(now) },
                    Err(error) => tracing::debug!(%error, "register the load"),
                }
            }
        }
    }

    async fn measure(&self) -> BrokerRecord {
        let handles = self.topics().map(|topics| topics.loaded()).unwrap_or_default();
        let ask = |handle: Handle| async move {
            let answer = tokio::select! {
                stats = handle.stats() => stats.ok(),
                () = self.clock.sleep(ANSWER_MAX) => None,
            };
            Some((handle.name().parse::<TopicName>().ok()?, answer?))
        };
        let answers: Vec<(TopicName, TopicStats)> = stream::iter(handles)
            .map(ask)
            .buffer_unordered(AT_A_TIME)
            .filter_map(|answer| async { answer })
            .collect()
            .await;
        let held = self.table.all();
        let mut by_bundle: BTreeMap<String, BundleStats> = BTreeMap::new();
        for (topic, stats) in &answers {
            let namespace = topic.namespace();
            if let Some(range) = self.table.range(namespace, topic.bundle_hash()) {
                by_bundle.entry(format!("{namespace}/{range}")).or_default().add(stats);
            }
        }
        let mut record = BrokerRecord {
            last_update: self.clock.unix_ms(),
            num_topics: answers.len() as u64,
            num_bundles: held.len() as u64,
            bundles: held.iter().map(|(namespace, range)| format!("{namespace}/{range}")).collect(),
            ..self.record.clone()
        };
        by_bundle.values().for_each(|bundle| record.add(bundle));
        record.last_stats = by_bundle;
        record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_load_that_has_changed_noticeably_is_registered_and_not_often() {
        let second = Duration::from_secs;
        let new = Told { load: 0.0, at: None };
        assert!(!new.is_due(second(5), 1.0));
        assert!(new.is_due(second(5), 4.0), "the first bundles");
        let told = Told { load: 200.0, at: Some(second(5)) };
        for (at, load, due) in
            [(1_000, 240.0, false), (10, 400.0, false), (35, 400.0, true), (35, 100.0, true)]
        {
            assert_eq!(told.is_due(second(at), load), due, "{load} after {at} s");
        }
    }
}
