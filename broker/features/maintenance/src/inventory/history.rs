//! Remembers the rates, backlogs and publish latencies of the last hour, for the broker and for its most active topics.
//! The history is in memory only.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::Gauges;
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Inventory;

/// Interval between two points. All brokers take them at multiples of it, so that their points can be added.
pub const STEP_SECONDS: u64 = 10;
pub(crate) const SPAN_SECONDS: u64 = 3_600;

/// Maximum number of topics with a history, which takes 12 MB. Half are chosen by rate and half by backlog.
const TOPICS_MAX: usize = 1_000;

/// The rate below which a topic counts as idle, in messages per second.
const RATE_MIN: f32 = 0.01;

/// The state of a topic, or the sum over many, at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Point {
    /// The time in seconds since 1970.
    pub time: u64,
    pub msg_rate_in: f32,
    pub msg_rate_out: f32,
    pub msg_backlog: u64,
    /// The mean publish latency, or 0 if nothing was published.
    pub publish_latency_ms: f32,
}

impl Point {
    fn of(time: u64, gauges: &Gauges) -> Point {
        let rate = |rate: f32| if rate < RATE_MIN { 0.0 } else { rate };
        Point {
            time,
            msg_rate_in: rate(gauges.rate_in),
            msg_rate_out: rate(gauges.rate_out),
            msg_backlog: gauges.backlog,
            publish_latency_ms: if gauges.rate_in < RATE_MIN { 0.0 } else { gauges.latency_ms },
        }
    }

    fn add(&mut self, other: &Point) {
        let rate = self.msg_rate_in + other.msg_rate_in;
        if rate > 0.0 {
            self.publish_latency_ms +=
                (other.publish_latency_ms - self.publish_latency_ms) * other.msg_rate_in / rate;
        }
        self.msg_rate_in = rate;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_backlog += other.msg_backlog;
    }
}

/// Adds up the points that have the same time, and returns the sums in the order of their times.
pub fn sum(points: impl IntoIterator<Item = Point>) -> Vec<Point> {
    let mut sums = BTreeMap::new();
    for point in points {
        sums.entry(point.time).or_insert(Point { time: point.time, ..Point::default() }).add(&point);
    }
    sums.into_values().collect()
}

#[derive(Default)]
pub struct History(Mutex<Series>);

#[derive(Default)]
struct Series {
    total: VecDeque<Point>,
    topics: HashMap<TopicName, VecDeque<Point>>,
}

impl History {
    /// Returns the points of a topic and all its partitions, or without a topic those of the whole broker.
    pub fn points(&self, topic: Option<&TopicName>) -> Vec<Point> {
        let series = self.0.lock();
        let Some(wanted) = topic else { return Vec::from(series.total.clone()) };
        let is_part = |name: &TopicName| name == wanted || name.without_partition() == *wanted;
        let points = series.topics.iter().filter(|(name, _)| is_part(name)).flat_map(|(_, points)| points);
        let oldest = series.total.front().map_or(0, |point| point.time);
        let zeros = series.total.iter().map(|point| Point { time: point.time, ..Point::default() });
        sum(points.copied().filter(|point| point.time >= oldest).chain(zeros))
    }

    fn record(&self, time: u64, topics: &[(TopicName, Gauges)]) {
        let mut total = Point { time, ..Point::default() };
        let mut active = Vec::new();
        for (topic, gauges) in topics {
            let point = Point::of(time, gauges);
            total.add(&point);
            if point != (Point { time, ..Point::default() }) {
                active.push((topic, point));
            }
        }
        if active.len() > TOPICS_MAX {
            let rate = |point: &Point| Reverse(((point.msg_rate_in + point.msg_rate_out) / RATE_MIN) as u64);
            active.select_nth_unstable_by_key(TOPICS_MAX / 2, |(_, point)| rate(point));
            active[TOPICS_MAX / 2..]
                .select_nth_unstable_by_key(TOPICS_MAX / 2, |(_, point)| Reverse(point.msg_backlog));
            active.truncate(TOPICS_MAX);
        }
        let mut series = self.0.lock();
        push(&mut series.total, total);
        for (topic, point) in active {
            push(series.topics.entry(topic.clone()).or_default(), point);
        }
        let newest = |points: &VecDeque<Point>| points.back().map_or(0, |point| point.time);
        let mut times = Vec::from_iter(series.topics.values().map(newest));
        times.sort_unstable_by_key(|time| Reverse(*time));
        let dropped_up_to =
            times.get(TOPICS_MAX).copied().unwrap_or(0).max(time.saturating_sub(SPAN_SECONDS));
        series.topics.retain(|_, points| newest(points) > dropped_up_to || newest(points) == time);
    }
}

fn push(points: &mut VecDeque<Point>, point: Point) {
    // A point can be in the future if the clock was set back.
    points.retain(|old| old.time < point.time && old.time + SPAN_SECONDS > point.time);
    points.push_back(point);
}

/// Takes a point at each step.
pub struct RecordHistory {
    inventory: Arc<Inventory>,
    /// The time of the next point, in ms since 1970.
    next_ms: u64,
}

impl RecordHistory {
    pub fn new(inventory: &Arc<Inventory>) -> Self {
        RecordHistory { inventory: Arc::clone(inventory), next_ms: 0 }
    }
}

impl Job for RecordHistory {
    const KIND: JobKind = JobKind::new("history", "record the history of topics", Duration::from_secs(1));

    fn interval(&mut self, node: &Node) -> Duration {
        let now_ms = node.clock.unix_ms();
        self.next_ms = (now_ms + 100).next_multiple_of(STEP_SECONDS * 1_000);
        Duration::from_millis(self.next_ms - now_ms)
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        if let Some(census) = self.inventory.census().await {
            let inventory = Arc::clone(&self.inventory);
            let time = self.next_ms / 1_000;
            _ = spawn_blocking(move || inventory.history.record(time, &census.topics)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str, rate_in: f32, latency_ms: f32, backlog: u64) -> (TopicName, Gauges) {
        (name.parse().unwrap(), Gauges { rate_in, latency_ms, backlog, ..Gauges::default() })
    }

    #[test]
    fn a_partitioned_topic_has_the_sums_of_its_partitions_for_one_hour() {
        let topics = [
            topic("t-partition-0", 1.0, 8.0, 5),
            topic("t-partition-1", 3.0, 4.0, 6),
            topic("u", 9.0, 1.0, 1),
        ];
        let history = History::default();
        for step in 1..=500 {
            history.record(step * STEP_SECONDS, &topics);
        }
        let points = history.points(Some(&"t".parse().unwrap()));
        let expected = Point {
            time: 1_410,
            msg_rate_in: 4.0,
            msg_rate_out: 0.0,
            msg_backlog: 11,
            publish_latency_ms: 5.0,
        };
        assert_eq!((points.len(), points[0]), (360, expected));
        assert_eq!(history.points(None)[0].msg_backlog, 12);
    }

    #[test]
    fn among_too_many_topics_the_fastest_and_those_with_the_largest_backlogs_are_kept() {
        let history = History::default();
        for round in 1..=3 {
            let of = |n: u64| topic(&format!("t{round}-{n}"), n as f32, 1.0, 5_000 - n);
            history.record(round * STEP_SECONDS, &Vec::from_iter((0..5_000).map(of)));
            let is_kept = |n: u64| history.points(Some(&of(n).0)).iter().any(|point| point.msg_backlog > 0);
            assert_eq!([0, 2_500, 4_999].map(is_kept), [true, false, true]);
            assert_eq!(history.0.lock().topics.len(), TOPICS_MAX);
        }
    }
}
