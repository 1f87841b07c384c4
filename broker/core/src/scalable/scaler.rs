//! Which segments of one topic are split or merged without anybody asking: traffic and time in, steps out.
//!
//! Against storms of changes: cooldowns count from the times in the layout, so they outlive a controller; a merge never makes
//! what would soon be hot; and a segment whose traffic two splits have not divided is left alone, as it is that of one key.

use std::collections::BTreeMap;

use magnetar_broker_topic::policies::{AutoScale, Traffic};

use super::layout::{Layout, SEGMENTS_MAX, Segment, Step};

/// A merged segment has at most this heat.
const MERGED_HEAT_MAX: f64 = 0.5;

/// A segment is not split if it has this share of the traffic of a range that is `NEIGHBOURHOOD` times as wide.
const LONELY_SHARE: f64 = 0.9;
const NEIGHBOURHOOD: u32 = 4;

/// Merges leave the rest of the layout to splits, which are more urgent.
const MERGES_UP_TO: usize = SEGMENTS_MAX * 3 / 4;

#[derive(Debug, Default)]
pub(crate) struct Scaler {
    /// Since when each active segment has been cold at every look, in ms since 1970.
    cold_since: BTreeMap<u64, u64>,
}

/// One look at a topic.
struct Look<'a> {
    layout: &'a Layout,
    /// The active segments by their hashes, with their heat.
    active: Vec<(&'a Segment, f64)>,
    /// Of the largest group.
    consumers: usize,
    policy: &'a AutoScale,
    now_ms: u64,
}

impl Scaler {
    /// `traffic` has every active segment; `consumers` are those of the largest group.
    pub(crate) fn decide(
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
        let look = Look { layout, active, consumers, policy, now_ms };
        Some(look.splits())
            .filter(|splits| !splits.is_empty())
            .unwrap_or_else(|| look.merges(&self.cold_since))
    }
}

impl Look<'_> {
    /// Whether no segment with so many parents was made lately.
    fn has_rested(&self, parents: usize, cooldown_ms: u64) -> bool {
        let mut made = self.layout.segments.iter().filter(|segment| segment.parents.len() == parents);
        made.all(|segment| self.now_ms.saturating_sub(segment.created.ms) >= cooldown_ms)
    }

    /// How many consumers of a group can have something to read.
    fn seats(&self) -> usize {
        self.active.iter().map(|(segment, _)| usize::from(segment.buckets)).sum()
    }

    /// All hot segments at once, and as many others as there are consumers without one.
    fn splits(&self) -> Vec<Step> {
        if !self.has_rested(1, self.policy.split_cooldown_ms) {
            return Vec::new();
        }
        let divisible = self.active.iter().filter(|(segment, _)| segment.width() > 1);
        let (mut hot, mut others): (Vec<_>, Vec<_>) =
            divisible.copied().partition(|(segment, heat)| *heat > 1.0 && !self.is_lonely(segment, *heat));
        hot.sort_by(|a, b| b.1.total_cmp(&a.1));
        others.sort_by_key(|(segment, _)| std::cmp::Reverse(segment.width()));
        let wanted = hot.len().max(self.consumers.saturating_sub(self.seats()));
        let room = self.policy.segments_max.saturating_sub(self.active.len());
        let room = room.min(SEGMENTS_MAX.saturating_sub(self.layout.segments.len()) / 2);
        hot.iter().chain(&others).take(wanted.min(room)).map(|(segment, _)| Step::Split(segment.id)).collect()
    }

    /// Whether it has nearly all the traffic of the aligned range around it.
    fn is_lonely(&self, segment: &Segment, heat: f64) -> bool {
        let width = segment.width() * NEIGHBOURHOOD;
        let start = u32::from(segment.first) / width * width;
        let inside = |(other, heat): &(&Segment, f64)| {
            let overlap =
                (u32::from(other.last) + 1).min(start + width).saturating_sub(start.max(other.first.into()));
            if other.id == segment.id { *heat } else { heat * f64::from(overlap) / f64::from(other.width()) }
        };
        width <= 1 << 16 && heat >= LONELY_SHARE * self.active.iter().map(inside).sum::<f64>()
    }

    /// All pairs of neighbours that have been cold for long, as far as the consumers keep a segment each.
    fn merges(&self, cold_since: &BTreeMap<u64, u64>) -> Vec<Step> {
        if !self.has_rested(2, self.policy.merge_cooldown_ms) {
            return Vec::new();
        }
        let is_cold = |segment: &Segment| {
            let since = cold_since.get(&segment.id);
            since.is_some_and(|since| self.now_ms.saturating_sub(*since) >= self.policy.merge_window_ms)
        };
        let (mut steps, mut rest) = (Vec::new(), &self.active[..]);
        while let [(low, low_heat), (high, high_heat), ..] = rest {
            let merges = is_cold(low) && is_cold(high) && low_heat + high_heat <= MERGED_HEAT_MAX;
            steps.extend(merges.then_some(Step::Merge(low.id, high.id)));
            rest = &rest[1 + usize::from(merges)..];
        }
        let spare = self.active.len().saturating_sub(self.policy.segments_min);
        let spare = spare.min(self.seats().saturating_sub(self.consumers));
        steps.truncate(spare.min(MERGES_UP_TO.saturating_sub(self.layout.segments.len())));
        steps
    }
}
