//! Measures this broker's load every few seconds. The leader fetches the full report, and a summary is
//! written to the metadata store when the load has changed significantly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::{Gauges, Handle};
use magnetar_common::topic_name::TopicName;
use magnetar_common::usage;

use super::cluster::Cluster;
use crate::balance::{BUNDLE_LOAD, BrokerRecord, BundleStats, CpuUse, best_split, share_cpu};

/// Interval between load measurements.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of topics whose statistics are requested concurrently.
const CONCURRENCY: usize = 32;
/// Timeout for a topic's statistics. A topic that does not respond in time is left out of the report.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
/// The rate below which any topic counts as quiet, in messages per second. One message takes half a minute to fall below it.
const QUIET_RATE: f32 = 0.001;
/// A topic is also quiet below both of these rates, in messages and in bytes per second.
const SPARSE_RATE: f32 = 0.5;
const SPARSE_BYTE_RATE: f32 = 1_024.0;

/// The load that is currently stored in this broker's registration.
struct RegisteredLoad {
    load: f64,
    bundles: u64,
    /// The time of the last update, or `None` if the load is still that of the initial registration.
    at: Option<Duration>,
}

impl RegisteredLoad {
    /// Each row has an age of the registration, the fraction of the greater load that must have changed for an update at
    /// that age, and the least such change. The controller sizes the pools by these loads, so none may stay wrong for long.
    const UPDATES: [(Duration, f64, f64); 3] = [
        (Duration::from_secs(10), 0.5, 2.0 * BUNDLE_LOAD),
        (Duration::from_secs(30), 0.2, BUNDLE_LOAD),
        (Duration::from_secs(60), 0.05, BUNDLE_LOAD / 2.0),
    ];
    /// Every broker reads each update, so the ages grow with the cluster beyond this number of brokers.
    const BROKERS_AT_FULL_RATE: usize = 100;

    /// The loads are also compared without the bundles' nominal load, which would hide a change of the traffic.
    fn is_due(&self, now: Duration, load: f64, bundles: u64, brokers: usize) -> bool {
        let slowdown = brokers.div_ceil(Self::BROKERS_AT_FULL_RATE).max(1) as u32;
        let age = self.at.map_or(Duration::MAX, |at| now.saturating_sub(at) / slowdown);
        let work = |load: f64, bundles: u64| load - bundles as f64 * BUNDLE_LOAD;
        let has_changed = |before: f64, after: f64| {
            Self::UPDATES.iter().any(|(age_min, fraction, change_min)| {
                age >= *age_min && (after - before).abs() >= (before.max(after) * fraction).max(*change_min)
            })
        };
        has_changed(self.load, load) || has_changed(work(self.load, self.bundles), work(load, bundles))
    }
}

impl Cluster {
    /// Measures the load periodically until the broker drains or stops. A failed update of the summary is
    /// retried after the next measurement.
    pub(super) async fn keep_reporting(self: Arc<Self>) {
        let mut registered = RegisteredLoad { load: 0.0, bundles: 0, at: None };
        let mut cpu = CpuUse::default();
        loop {
            tokio::select! {
                () = self.stopped.triggered() => return,
                () = self.draining.triggered() => return,
                () = self.clock.sleep(INTERVAL) => {}
            }
            let mut report = self.measure().await;
            let now = self.clock.now();
            if let Some(spent) = usage::cpu_time() {
                share_cpu(cpu.sample(now, spent), &mut report.last_stats);
            }
            let load = report.load();
            let bundles = report.num_bundles;
            *self.reported.lock() = report;
            let Some(lease) = *self.session.borrow() else { continue };
            if self.draining.is_triggered() {
                return;
            }
            if registered.is_due(now, load, bundles, self.directory.now().len()) {
                match self.announce(lease).await {
                    Ok(()) => registered = RegisteredLoad { load, bundles, at: Some(now) },
                    Err(error) => {
                        tracing::debug!(%error, "could not update the load in this broker's registration; retrying after the next \
                         measurement")
                    }
                }
            }
        }
    }

    /// Returns a topic's load, or `None` if the topic does not respond. A quiet topic's task is not woken.
    async fn load_of_topic(&self, handle: &Handle) -> Option<BundleStats> {
        let (gauges, is_stale) = handle.last_gauges(self.clock.now());
        if !is_stale && is_quiet(&gauges) {
            let rate = |rate: f32| if rate < QUIET_RATE { 0.0 } else { f64::from(rate) };
            return Some(BundleStats {
                topics: 1,
                msg_rate_in: rate(gauges.rate_in),
                msg_rate_out: rate(gauges.rate_out),
                producer_count: gauges.producers.into(),
                consumer_count: gauges.consumers.into(),
                ..BundleStats::default()
            });
        }
        tokio::select! {
            stats = handle.stats() => stats.ok().map(|stats| BundleStats::of_topic(&stats)),
            () = self.clock.sleep(STATS_TIMEOUT) => None,
        }
    }

    async fn measure(&self) -> BrokerRecord {
        let mut handles = Vec::new();
        if let Some(topics) = self.topics() {
            topics.each_loaded(|topic, handle| {
                if !handle.is_closed() {
                    handles.push((topic.clone(), handle.clone()));
                }
            });
        }
        let ask = |(topic, handle): (TopicName, Handle)| async move {
            let load = self.load_of_topic(&handle).await?;
            Some((topic, load))
        };
        let answers: Vec<(TopicName, BundleStats)> = stream::iter(handles)
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .filter_map(|answer| async { answer })
            .collect()
            .await;
        let held = self.table.all();
        let mut by_bundle: BTreeMap<String, BundleStats> = BTreeMap::new();
        let mut topics: BTreeMap<String, Vec<(u32, BundleStats)>> = BTreeMap::new();
        for (topic, stats) in &answers {
            let namespace = topic.namespace();
            if let Some(range) = self.table.range(namespace, topic.bundle_hash()) {
                let bundle = format!("{namespace}/{range}");
                topics.entry(bundle.clone()).or_default().push((topic.bundle_hash(), stats.clone()));
                by_bundle.entry(bundle).or_default().add(stats);
            }
        }
        for (bundle, stats) in &mut by_bundle {
            stats.best_split = topics.remove(bundle).and_then(best_split);
        }
        let mut record = BrokerRecord {
            last_update: self.clock.unix_ms(),
            num_topics: answers.len() as u64,
            num_bundles: held.len() as u64,
            bundles: held.iter().map(|(namespace, range)| format!("{namespace}/{range}")).collect(),
            ..self.record.clone()
        };
        for bundle in by_bundle.values() {
            record.add(bundle);
        }
        record.last_stats = by_bundle;
        record
    }
}

/// Returns whether the gauges describe a topic's load well enough. They have no byte rates, but no message is larger than all
/// that its topic stores. A topic in memory stores nothing.
fn is_quiet(gauges: &Gauges) -> bool {
    let rate = gauges.rate_in + gauges.rate_out;
    let is_small = gauges.storage_bytes > 0 && rate * (gauges.storage_bytes as f32) < SPARSE_BYTE_RATE;
    rate < QUIET_RATE || (rate < SPARSE_RATE && is_small)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_with_a_recent_message_is_quiet_only_if_the_message_must_be_small() {
        let quiet =
            |rate_in, storage_bytes| is_quiet(&Gauges { rate_in, storage_bytes, ..Gauges::default() });
        assert!(quiet(0.2, 100) && quiet(0.0, 1 << 30));
        assert!(!quiet(0.2, 1 << 20) && !quiet(0.2, 0) && !quiet(5.0, 100));
    }

    #[test]
    fn only_a_load_that_has_changed_noticeably_is_registered_and_not_often() {
        let second = Duration::from_secs;
        let new = RegisteredLoad { load: 0.0, bundles: 0, at: None };
        assert!(!new.is_due(second(5), 0.0, 0, 2));
        assert!(new.is_due(second(5), 4.0, 4, 2), "the first bundles");
        let registered = RegisteredLoad { load: 200.0, bundles: 100, at: Some(second(0)) };
        for (at, load, due) in [
            (1_000, 204.0, false),
            (5, 900.0, false),
            (10, 300.0, true),
            (10, 240.0, false),
            (30, 240.0, true),
            (30, 190.0, false),
            (60, 190.0, true),
        ] {
            assert_eq!(registered.is_due(second(at), load, 100, 2), due, "{load} after {at} s");
        }
        assert!(!registered.is_due(second(60), 190.0, 100, 500));
    }
}
