//! Publishes a few topic metrics that can be read without waking the topic's task, so that listing 100,000
//! topics does not query each one.
//!
//! A topic writes its gauges when they change after an idle time, and then not again for [`PERIOD`].
//! Meanwhile they are marked as stale, and a reader queries the topic instead. A listing therefore wakes only
//! the active topics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_proto_base::ids::Position;
use parking_lot::{Mutex, MutexGuard};

use super::actor::Topic;

/// Interval for which the gauges stay stale after a write. Rates are averaged over the same time.
const PERIOD: Duration = Duration::from_secs(5);

/// Summary metrics of a topic. The struct is kept small, because a broker has one for every topic.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Gauges {
    pub storage_bytes: u64,
    /// Number of unacknowledged entries, summed over all subscriptions.
    pub backlog: u64,
    /// The lag of Kafka's groups, which a census adds to `backlog`. The topic itself reports 0.
    pub group_lag: u64,
    /// Approximate storage time of the oldest unacknowledged entry, in ms since 1970, or 0 if there is no
    /// backlog.
    pub oldest_ms: u64,
    /// Publish rate, in messages per second.
    pub rate_in: f32,
    pub rate_out: f32,
    /// Mean publish latency of the latest messages, in ms.
    pub latency_ms: f32,
    /// The first readable index and the index after the last message. Both are 0 if the topic is not indexed.
    pub indexes: (u64, u64),
    pub producers: u32,
    pub consumers: u32,
    pub subscriptions: u32,
    /// Whether a rate limit is currently delaying publishing or dispatch.
    pub is_throttled: bool,
    /// Whether an exceeded backlog quota is blocking producers.
    pub is_over_quota: bool,
    /// Whether the subscription that is furthest behind has a consumer.
    pub is_oldest_consumed: bool,
}

/// The topic's counters at one moment. Rates and the backlog age are derived from two consecutive samples.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Sample {
    pub(super) gauges: Gauges,
    pub(super) messages_in: u64,
    pub(super) messages_out: u64,
    /// The sum of the publish latencies of `messages_in`.
    pub(super) latency_micros: u64,
    /// Position of the oldest entry that some subscription has not acknowledged.
    pub(super) oldest: Option<Position>,
}

/// State that a topic shares with its handles.
pub(super) struct SharedStatus {
    pub(super) name: Arc<str>,
    /// Whether the topic is terminated. The topic sets this before it replies to the terminate request.
    pub(super) is_terminated: AtomicBool,
    written: Mutex<GaugeSnapshot>,
}

#[derive(Default)]
struct GaugeSnapshot {
    gauges: Gauges,
    at: Duration,
    is_stale: bool,
}

impl SharedStatus {
    pub(super) fn new(name: Arc<str>) -> Arc<Self> {
        Arc::new(SharedStatus { name, is_terminated: AtomicBool::new(false), written: Mutex::default() })
    }

    /// Returns the gauges, and whether they are stale.
    pub(super) fn read(&self, now: Duration) -> (Gauges, bool) {
        let GaugeSnapshot { gauges, at, is_stale } = *self.written();
        let left = decay_factor(now.saturating_sub(at));
        (Gauges { rate_in: gauges.rate_in * left, rate_out: gauges.rate_out * left, ..gauges }, is_stale)
    }

    fn written(&self) -> MutexGuard<'_, GaugeSnapshot> {
        self.written.lock()
    }
}

/// Returns the factor by which a rate decays during `time` without messages.
fn decay_factor(time: Duration) -> f32 {
    (-time.div_duration_f32(PERIOD)).exp()
}

/// The writer of a topic's gauges, owned by the topic's task.
pub(super) struct GaugeWriter {
    status: Arc<SharedStatus>,
    last: Sample,
    /// Time of the next write of the gauges. It is set only while they are stale.
    due: Option<Duration>,
}

impl GaugeWriter {
    pub(super) fn new(status: Arc<SharedStatus>) -> Self {
        GaugeWriter { status, last: Sample::default(), due: None }
    }

    pub(super) fn set_terminated(&self, is_terminated: bool) {
        self.status.is_terminated.store(is_terminated, Ordering::SeqCst);
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.due
    }

    fn write(
        &mut self,
        sample: Sample,
        now: Duration,
        due: Option<Duration>,
        time_of: impl FnOnce(Position) -> u64,
    ) -> Gauges {
        let mut written = self.status.written();
        let elapsed = now.saturating_sub(written.at);
        // After an idle time, the new messages have only just arrived. Otherwise they are spread over the
        // elapsed time.
        let spread = if self.due.is_some() { elapsed } else { Duration::ZERO }.max(Duration::from_millis(1));
        let rate = |before: f32, more: u64| {
            before * decay_factor(elapsed) + more as f32 * (1.0 - decay_factor(spread)) / spread.as_secs_f32()
        };
        let gauges = Gauges {
            rate_in: rate(written.gauges.rate_in, sample.messages_in.saturating_sub(self.last.messages_in)),
            rate_out: rate(
                written.gauges.rate_out,
                sample.messages_out.saturating_sub(self.last.messages_out),
            ),
            latency_ms: match sample.messages_in.saturating_sub(self.last.messages_in) {
                0 => written.gauges.latency_ms,
                more => {
                    sample.latency_micros.wrapping_sub(self.last.latency_micros) as f32
                        / more as f32
                        / 1_000.0
                }
            },
            oldest_ms: if sample.oldest == self.last.oldest {
                written.gauges.oldest_ms
            } else {
                sample.oldest.map_or(0, time_of)
            },
            ..sample.gauges
        };
        *written = GaugeSnapshot { gauges, at: now, is_stale: due.is_some() };
        self.last = sample;
        self.due = due;
        gauges
    }
}

impl Topic {
    /// Writes the gauges if they have changed. Runs after each event, and costs one comparison while the
    /// gauges are already stale.
    pub(super) fn watch_gauges(&mut self) {
        if self.meter.due.is_none() && self.sample() != self.meter.last {
            self.write_gauges(Some(self.state.now() + PERIOD));
        }
    }

    /// Writes the gauges and returns them. If `due` is given, they are marked as stale until that time.
    pub(super) fn write_gauges(&mut self, due: Option<Duration>) -> Gauges {
        let sample = self.sample();
        let state = &self.state;
        let time_of = |position| {
            let list = state.log.ledgers();
            let now_ms = state.now_ms();
            match state.cache.get(position) {
                Some(entry) => state.ages.span(list, position, now_ms).time_of(entry),
                None => list.estimated_time_ms(position, now_ms).unwrap_or(now_ms),
            }
        };
        self.meter.write(sample, state.now(), due, time_of)
    }

    fn sample(&self) -> Sample {
        let mut sample = Sample::default();
        sample.gauges.storage_bytes = self.state.log.stored().map_or(0, |ml| ml.size_bytes());
        sample.gauges.is_over_quota = self.upkeep.breach().is_some() || self.state.storage_breach().is_some();
        self.publishing.sample(&mut sample);
        self.subscriptions.sample(&mut sample, self.state.log.ledgers());
        if let Some(index) = &self.state.index {
            sample.messages_out += index.messages_out();
            sample.gauges.indexes = index.range_of_messages();
            sample.gauges.consumers += index.readers() as u32;
        }
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rate_is_found_however_often_it_is_written_and_fades_without_a_write() {
        for step in [1, 5] {
            let status = SharedStatus::new("t".into());
            let mut meter = GaugeWriter::new(Arc::clone(&status));
            for second in (0..=60).step_by(step) {
                let sample = Sample { messages_in: 100 * second, ..Sample::default() };
                meter.write(sample, Duration::from_secs(second), Some(Duration::MAX), |_| 0);
            }
            let rate = |second| status.read(Duration::from_secs(second)).0.rate_in.round();
            assert_eq!([60, 65, 120].map(rate), [100.0, 37.0, 0.0]);
        }
    }
}
