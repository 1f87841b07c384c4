//! Decides which segments of a topic are split or merged automatically, based on their traffic and the time.
//!
//! Three rules prevent flapping. Cooldowns are measured from the timestamps in the layout, so they survive a
//! change of controller. A merge never creates a segment that would soon be hot. A segment whose traffic two
//! splits have not divided is not split again, because its traffic comes from a single key.

use std::collections::BTreeMap;

use magnetar_broker_topic::policies::{AutoScale, Traffic};

use super::layout::{Layout, SEGMENTS_MAX, Segment, Step};

/// Maximum heat of a merged segment. Heat is traffic relative to the split threshold.
const MERGED_HEAT_MAX: f64 = 0.5;

/// The share of traffic at which a segment is assumed to have a single hot key and is not split. The share is
/// measured within a hash range `NEIGHBOURHOOD` times as wide as the segment.
const HOT_KEY_SHARE: f64 = 0.9;
const NEIGHBOURHOOD: u32 = 4;

/// Number of segments at which automatic merges stop. The remaining capacity of the layout is reserved for
/// splits, which are more urgent.
const MERGE_SEGMENTS_MAX: usize = SEGMENTS_MAX * 3 / 4;

#[derive(Debug, Default)]
pub struct Scaler {
    /// The time since which each active segment has been cold at every check, in ms since the Unix epoch.
    cold_since: BTreeMap<u64, u64>,
}

/// The inputs of one scaling decision for a topic.
struct Snapshot<'a> {
    layout: &'a Layout,
    /// The active segments in hash order, each with its traffic relative to the split threshold.
    active: Vec<(&'a Segment, f64)>,
    /// Number of consumers in the topic's largest group.
    consumers: usize,
    policy: &'a AutoScale,
    now_ms: u64,
}

impl Scaler {
    /// Returns the splits or merges to perform now. `traffic` must cover every active segment, and
    /// `consumers` is the size of the largest consumer group.
    pub fn decide(
        &mut self,
        layout: &Layout,
        traffic: &BTreeMap<u64, Traffic>,
        consumers: usize,
        policy: &AutoScale,
        now_ms: u64,
    ) -> Vec<Step> {
        let cold = traffic.iter().filter(|(_, traffic)| policy.is_cold(**traffic));
        self.cold_since = cold.map(|(id, _)| (*id, *self.cold_since.get(id).unwrap_or(&now_ms))).collect();
        let heat = |segment: &Segment| traffic.get(&segment.id).map_or(0.0, |traffic| policy.heat(*traffic));
        let active = layout.active().into_iter().map(|segment| (segment, heat(segment))).collect();
        let snapshot = Snapshot { layout, active, consumers, policy, now_ms };
        Some(snapshot.splits())
            .filter(|splits| !splits.is_empty())
            .unwrap_or_else(|| snapshot.merges(&self.cold_since))
    }
}

impl Snapshot<'_> {
    /// Returns whether the cooldown has passed for all segments with this many parents: 1 for splits, 2 for
    /// merges.
    fn is_cooldown_over(&self, parents: usize, cooldown_ms: u64) -> bool {
        let mut made = self.layout.segments.iter().filter(|segment| segment.parents.len() == parents);
        made.all(|segment| self.now_ms.saturating_sub(segment.created.ms) >= cooldown_ms)
    }

    /// Returns how many consumers of a group can read concurrently, which is the total number of active
    /// buckets.
    fn reader_capacity(&self) -> usize {
        self.active.iter().map(|(segment, _)| usize::from(segment.buckets)).sum()
    }

    /// Returns splits for all hot segments, and for further segments while some consumers have nothing to
    /// read.
    fn splits(&self) -> Vec<Step> {
        if !self.is_cooldown_over(1, self.policy.split_cooldown_ms) {
            return Vec::new();
        }
        let divisible = self.active.iter().filter(|(segment, _)| segment.width() > 1);
        let (mut hot, mut others): (Vec<_>, Vec<_>) = divisible
            .copied()
            .partition(|(segment, heat)| *heat > 1.0 && !self.has_single_hot_key(segment, *heat));
        hot.sort_by(|a, b| b.1.total_cmp(&a.1));
        others.sort_by_key(|(segment, _)| std::cmp::Reverse(segment.width()));
        let wanted = hot.len().max(self.consumers.saturating_sub(self.reader_capacity()));
        let capacity = self.policy.segments_max.saturating_sub(self.active.len());
        let capacity = capacity.min(SEGMENTS_MAX.saturating_sub(self.layout.segments.len()) / 2);
        hot.iter()
            .chain(&others)
            .take(wanted.min(capacity))
            .map(|(segment, _)| Step::Split(segment.id))
            .collect()
    }

    /// Returns whether the segment has nearly all the traffic of the aligned hash range around it, which
    /// indicates a single hot key.
    fn has_single_hot_key(&self, segment: &Segment, heat: f64) -> bool {
        let width = segment.width() * NEIGHBOURHOOD;
        let start = u32::from(segment.first) / width * width;
        let inside = |(other, heat): &(&Segment, f64)| {
            let overlap =
                (u32::from(other.last) + 1).min(start + width).saturating_sub(start.max(other.first.into()));
            if other.id == segment.id { *heat } else { heat * f64::from(overlap) / f64::from(other.width()) }
        };
        width <= 1 << 16 && heat >= HOT_KEY_SHARE * self.active.iter().map(inside).sum::<f64>()
    }

    /// Returns merges for all adjacent pairs that have been cold for the merge window, as long as every
    /// consumer keeps a segment to read.
    fn merges(&self, cold_since: &BTreeMap<u64, u64>) -> Vec<Step> {
        if !self.is_cooldown_over(2, self.policy.merge_cooldown_ms) {
            return Vec::new();
        }
        let is_cold = |segment: &Segment| {
            let since = cold_since.get(&segment.id);
            since.is_some_and(|since| self.now_ms.saturating_sub(*since) >= self.policy.merge_window_ms)
        };
        let mut steps = Vec::new();
        let mut rest = &self.active[..];
        while let [(low, low_heat), (high, high_heat), ..] = rest {
            let merges = is_cold(low) && is_cold(high) && low_heat + high_heat <= MERGED_HEAT_MAX;
            steps.extend(merges.then_some(Step::Merge(low.id, high.id)));
            rest = &rest[1 + usize::from(merges)..];
        }
        let spare = self.active.len().saturating_sub(self.policy.segments_min);
        let spare = spare.min(self.reader_capacity().saturating_sub(self.consumers));
        steps.truncate(spare.min(MERGE_SEGMENTS_MAX.saturating_sub(self.layout.segments.len())));
        steps
    }
}
