//! The few figures of a topic that can be read without waking its task: a list of 100,000 topics must not ask each.
//!
//! A topic writes them when they change after a quiet time, and then not again for [`PERIOD`]. Meanwhile they are marked as
//! stale, and a reader asks the topic. So a list wakes the active topics only.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_proto::ids::Position;
use parking_lot::{Mutex, MutexGuard};

use super::actor::Topic;

/// Also the time over which rates are averaged.
const PERIOD: Duration = Duration::from_secs(5);

/// Small: there is a copy for each topic of a broker.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Gauges {
    pub storage_bytes: u64,
    /// Entries not acknowledged, over all subscriptions.
    pub backlog: u64,
    /// About when the oldest of them was stored, in ms since 1970; 0 without one.
    pub oldest_ms: u64,
    /// Messages a second.
    pub rate_in: f32,
    pub rate_out: f32,
    pub producers: u32,
    pub consumers: u32,
    pub subscriptions: u32,
    /// Something waits for a rate of the policies.
    pub is_throttled: bool,
    /// A backlog quota keeps producers out.
    pub is_over_quota: bool,
    /// The subscription that is furthest behind has a consumer.
    pub is_oldest_consumed: bool,
}

/// What the rooms of a topic tell. Rates and age follow from two of these.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Sample {
    pub(super) gauges: Gauges,
    pub(super) messages_in: u64,
    pub(super) messages_out: u64,
    /// The first entry that a subscription has not acknowledged.
    pub(super) oldest: Option<Position>,
}

/// What a topic shares with its handles.
pub(super) struct Label {
    pub(super) name: Arc<str>,
    /// Set before the termination is answered.
    pub(super) is_terminated: AtomicBool,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    gauges: Gauges,
    at: Duration,
    is_stale: bool,
}

impl Label {
    pub(super) fn new(name: Arc<str>) -> Arc<Self> {
        Arc::new(Label { name, is_terminated: AtomicBool::new(false), written: Mutex::default() })
    }

    /// The gauges, and whether they are stale.
    pub(super) fn read(&self, now: Duration) -> (Gauges, bool) {
        let Written { gauges, at, is_stale } = *self.written();
        let left = fading(now.saturating_sub(at));
        (Gauges { rate_in: gauges.rate_in * left, rate_out: gauges.rate_out * left, ..gauges }, is_stale)
    }

    fn written(&self) -> MutexGuard<'_, Written> {
        self.written.lock()
    }
}

/// What is left of a rate after a time without messages.
fn fading(time: Duration) -> f32 {
    (-time.div_duration_f32(PERIOD)).exp()
}

/// The topic's side.
pub(super) struct Meter {
    label: Arc<Label>,
    last: Sample,
    /// Set while the gauges are stale: when to write them again.
    due: Option<Duration>,
}

impl Meter {
    pub(super) fn new(label: Arc<Label>) -> Self {
        Meter { label, last: Sample::default(), due: None }
    }

    pub(super) fn set_terminated(&self, is_terminated: bool) {
        self.label.is_terminated.store(is_terminated, Ordering::SeqCst);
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
        let mut written = self.label.written();
        let elapsed = now.saturating_sub(written.at);
        // After a quiet time the new messages have come just now; otherwise over all of that time.
        let spread = if self.due.is_some() { elapsed } else { Duration::ZERO }.max(Duration::from_millis(1));
        let rate = |before: f32, more: u64| {
            before * fading(elapsed) + more as f32 * (1.0 - fading(spread)) / spread.as_secs_f32()
        };
        let gauges = Gauges {
            rate_in: rate(written.gauges.rate_in, sample.messages_in.saturating_sub(self.last.messages_in)),
            rate_out: rate(
                written.gauges.rate_out,
                sample.messages_out.saturating_sub(self.last.messages_out),
            ),
            oldest_ms: if sample.oldest == self.last.oldest {
                written.gauges.oldest_ms
            } else {
                sample.oldest.map_or(0, time_of)
            },
            ..sample.gauges
        };
        *written = Written { gauges, at: now, is_stale: due.is_some() };
        (self.last, self.due) = (sample, due);
        gauges
    }
}

impl Topic {
    /// After each event. While the gauges are stale anyway it costs one comparison.
    pub(super) fn watch_gauges(&mut self) {
        if self.meter.due.is_none() && self.sample() != self.meter.last {
            self.write_gauges(Some(self.base.now() + PERIOD));
        }
    }

    /// They are stale from now until `due`, if there is one.
    pub(super) fn write_gauges(&mut self, due: Option<Duration>) -> Gauges {
        let (sample, base) = (self.sample(), &self.base);
        let time_of = |position| {
            let (list, now_ms) = (base.log.ledgers(), base.now_ms());
            match base.cache.get(position) {
                Some(entry) => base.ages.span(list, position, now_ms).time_of(entry),
                None => list.estimated_time_ms(position, now_ms).unwrap_or(now_ms),
            }
        };
        self.meter.write(sample, base.now(), due, time_of)
    }

    fn sample(&self) -> Sample {
        let mut sample = Sample::default();
        sample.gauges.storage_bytes = self.base.log.stored().map_or(0, |ml| ml.size_bytes());
        sample.gauges.is_over_quota = self.upkeep.breach().is_some();
        self.publishing.sample(&mut sample);
        self.subscriptions.sample(&mut sample, self.base.log.ledgers());
        if let Some(index) = &self.base.index {
            sample.messages_out += index.messages_out();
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
            let label = Label::new("t".into());
            let mut meter = Meter::new(Arc::clone(&label));
            for second in (0..=60).step_by(step) {
                let sample = Sample { messages_in: 100 * second, ..Sample::default() };
                meter.write(sample, Duration::from_secs(second), Some(Duration::MAX), |_| 0);
            }
            let rate = |second| label.read(Duration::from_secs(second)).0.rate_in.round();
            assert_eq!([60, 65, 120].map(rate), [100.0, 37.0, 0.0]);
        }
    }
}
