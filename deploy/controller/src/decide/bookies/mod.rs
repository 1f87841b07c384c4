//! Sizes a pool's bookies by the use of their disks, its growth and their write latency. No IO.

mod removal;

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_common::text::age;
use magnetar_proto_bookkeeper::BookieId;

use super::trend::{SHRINK_FRACTION, Trend, median};
use super::{Action, Outcome, Situation, Verdict, health, raise_to_minimum};
use crate::backend::Server;

/// A bookie above the pool's maximum stays if the disks of the others would be fuller than this without it.
const FULL_FRACTION: f64 = 0.9;
/// A read-only bookie whose disks are fuller than this is taken to have reached their reserve.
const READ_ONLY_FRACTION: f64 = 0.85;
/// Growth is projected this many times as far as it was observed.
const FORECAST_FACTOR: u32 = 3;
/// Volumes grow by at least this factor, because clouds allow a volume only a few changes a day.
const VOLUME_GROWTH: f64 = 1.5;
/// A file system offers at least this fraction of its volume, unless it has yet to grow with it.
const FILE_SYSTEM_FRACTION: f64 = 0.85;
const MIB: u64 = 1 << 20;

/// The disks of a pool's bookies that are not being drained, including those that the back end does not run.
struct Disks {
    used_by: BTreeMap<BookieId, u64>,
    used: f64,
    capacity: f64,
    are_writable: bool,
    /// Number of bookies that are read-only because their disks are full.
    full: usize,
    latency: Option<Duration>,
}

impl Disks {
    fn of(situation: &Situation<'_>) -> Disks {
        let figures = situation.figures;
        let mut disks = Disks {
            used_by: BTreeMap::new(),
            used: 0.0,
            capacity: 0.0,
            are_writable: true,
            full: 0,
            latency: None,
        };
        let mut latencies = Vec::new();
        for (id, bookie) in &figures.bookies {
            let is_member = bookie.pool == situation.group.pool && !figures.drains.contains_key(id);
            let Some(disk) = bookie.disk.filter(|_| is_member) else { continue };
            let used = disk.total_bytes.saturating_sub(disk.free_bytes);
            disks.used_by.insert(id.clone(), used);
            disks.used += used as f64;
            disks.capacity += disk.total_bytes as f64;
            disks.are_writable &= bookie.is_writable;
            disks.full += usize::from(
                !bookie.is_writable && used as f64 > READ_ONLY_FRACTION * disk.total_bytes as f64,
            );
            latencies.extend(bookie.latency);
        }
        disks.latency = median(latencies.into_iter());
        disks
    }

    fn percent(&self, bytes: f64) -> f64 {
        100.0 * bytes / self.capacity.max(1.0)
    }

    fn mean_capacity(&self) -> f64 {
        self.capacity / self.used_by.len().max(1) as f64
    }

    fn capacity_without(&self, situation: &Situation<'_>, server: &Server) -> f64 {
        let id = server.bookie.as_ref().filter(|id| self.used_by.contains_key(*id));
        let disk = id.and_then(|id| situation.figures.bookies.get(id)?.disk);
        self.capacity - disk.map_or(0.0, |disk| disk.total_bytes as f64)
    }
}

pub(super) fn decide(situation: &Situation<'_>, trend: &mut Trend) -> Verdict {
    let group = situation.group;
    let disks = Disks::of(situation);
    if let Some(verdict) = removal::resume(situation, trend, &disks) {
        trend.forget_disk_use();
        return unless_volumes_must_grow(situation, trend, &disks, verdict);
    }
    if let Some(verdict) = raise_to_minimum(group) {
        return verdict;
    }
    // Full disks make the cluster unhealthy, so only a fault of this pool's own bookies keeps it from growing.
    if let Some(trouble) = health::of_group(group, situation.figures) {
        return Verdict::wait(trouble);
    }
    let Some(last) = group.running().next_back() else {
        return Verdict::keep("the pool is retired".to_owned());
    };
    if situation.is_above_maximum() {
        let verdict = remove_excess(situation, trend, &disks, last);
        return unless_volumes_must_grow(situation, trend, &disks, verdict);
    }
    follow_figures(situation, trend, &disks, last)
}

/// Sizes a group that is within its limits, and whose bookies all respond.
fn follow_figures(situation: &Situation<'_>, trend: &mut Trend, disks: &Disks, last: &Server) -> Verdict {
    let group = situation.group;
    let limits = &group.limits;
    let use_now =
        format!("the disks of {} bookies are {:.0} % full", disks.used_by.len(), disks.percent(disks.used));
    if limits.min == limits.max && group.volumes.is_none_or(|volumes| volumes.bytes >= volumes.bytes_max) {
        return Verdict::keep(format!("the size is fixed; {use_now}"));
    }

    // Producers may have stopped, so this does not wait for a trend.
    let lacking = limits.min.saturating_sub(disks.used_by.len() - disks.full);
    if disks.full > 0 && lacking > 0 && situation.size < limits.max {
        let reason =
            format!("{} bookies are full, and the pool needs {} that take writes", disks.full, limits.min);
        return situation.add_towards(situation.size + lacking, reason);
    }
    let growth =
        trend.note_disk_use(situation.now, disks.used_by.clone(), limits.forecast() / FORECAST_FACTOR);
    let projected = disks.used + growth.unwrap_or(0.0) * limits.forecast().as_secs_f64();
    let mut reason = use_now;
    if disks.percent(projected - disks.used) >= 1.0 {
        let forecast = age(limits.forecast_seconds);
        reason += &format!(" and would be {:.0} % full in {forecast}", disks.percent(projected));
    }
    reason += &format!(", with a target of {} %", limits.disk_percent);
    let latency = trend.note_latency(disks.latency).unwrap_or_default();
    let target = f64::from(limits.disk_percent) / 100.0;
    if projected > target * disks.capacity {
        let missing = ((projected / target - disks.capacity) / disks.mean_capacity()).ceil() as usize;
        return match trend.note_shortage(situation.now, situation.size.saturating_add(missing), limits) {
            Some(wanted) => add_space(situation, disks, wanted, reason),
            None => Verdict::keep(format!("{reason}, and that has not lasted long enough")),
        };
    }
    if let Some(trouble) = situation.trouble {
        return Verdict::wait(trouble.to_owned());
    }
    let latency_max = Duration::from_millis(limits.latency_ms);
    let slowness =
        format!("a write takes {} ms, with a target of {} ms", latency.as_millis(), limits.latency_ms);
    if latency > latency_max {
        return speed_up(situation, trend, latency, slowness);
    }
    trend.slow_at = None;
    let has_room = projected < SHRINK_FRACTION * target * disks.capacity_without(situation, last);
    if situation.size <= limits.min || !has_room {
        return Verdict::keep(reason);
    }
    if growth.is_none() {
        return Verdict::keep(format!("{reason}, and their growth is still being measured"));
    }
    if latency > latency_max / 2 {
        return Verdict::keep(slowness);
    }
    if situation.figures.bookies.values().any(|bookie| bookie.pool == group.pool && !bookie.is_writable) {
        return Verdict::keep(format!("{reason}, but a bookie is read-only"));
    }
    situation.remove_when_due(trend, Action::Drain(last.clone()), reason)
}

fn remove_excess(situation: &Situation<'_>, trend: &mut Trend, disks: &Disks, last: &Server) -> Verdict {
    let reason = situation.excess_reason();
    if let Some(trouble) = situation.trouble {
        return Verdict::wait(trouble.to_owned());
    }
    // A retired pool has no room left in the end. Its drains are refused while a ledger needs its bookies.
    let is_retired = situation.group.limits.max == 0;
    if !is_retired && disks.used > FULL_FRACTION * disks.capacity_without(situation, last) {
        let reason = format!("{reason}, but the others have no room for the data of {}", last.name);
        return Verdict { outcome: Outcome::Short, reason };
    }
    if !disks.are_writable {
        return Verdict::wait(format!("{reason}, but a bookie is read-only"));
    }
    situation.remove(trend, Action::Drain(last.clone()), reason)
}

fn speed_up(situation: &Situation<'_>, trend: &mut Trend, latency: Duration, reason: String) -> Verdict {
    if !trend.note_slowness(situation.now, &situation.group.limits) {
        return Verdict::keep(format!("{reason}, and that has not lasted long enough"));
    }
    if !trend.may_speed_up(latency) {
        return Verdict {
            outcome: Outcome::Short,
            reason: format!("{reason}, and the last new bookie has not helped"),
        };
    }
    let verdict = situation.add_towards(situation.size + 1, reason);
    if verdict.outcome != Outcome::Short {
        trend.slow_at = Some(latency);
    }
    verdict
}

/// Adds bookies, or grows the volumes of a pool that has its maximum number of them.
fn add_space(situation: &Situation<'_>, disks: &Disks, wanted: usize, reason: String) -> Verdict {
    let verdict = situation.add_towards(wanted, reason.clone());
    match larger_volumes(situation, disks) {
        Some(bytes) if verdict.outcome == Outcome::Short => Verdict::act(Action::GrowVolumes(bytes), reason),
        _ => verdict,
    }
}

/// Keeps a removal that only waits from letting the disks fill up.
fn unless_volumes_must_grow(
    situation: &Situation<'_>,
    trend: &mut Trend,
    disks: &Disks,
    verdict: Verdict,
) -> Verdict {
    let limits = &situation.group.limits;
    let percent = disks.percent(disks.used);
    if !matches!(verdict.outcome, Outcome::Act(_))
        && percent > f64::from(limits.disk_percent)
        && let Some(bytes) = larger_volumes(situation, disks)
        && trend.note_shortage(situation.now, situation.size, limits).is_some()
    {
        let reason = format!("the disks are {percent:.0} % full, and {}", verdict.reason);
        return Verdict::act(Action::GrowVolumes(bytes), reason);
    }
    verdict
}

/// Returns the next size of the volumes, if they may grow and the bookies can use all of their present size.
fn larger_volumes(situation: &Situation<'_>, disks: &Disks) -> Option<u64> {
    let volumes = situation
        .group
        .volumes
        .filter(|volumes| volumes.bytes < volumes.bytes_max && !volumes.are_growing)?;
    let bytes = ((volumes.bytes as f64 * VOLUME_GROWTH) as u64 / MIB + 1).saturating_mul(MIB);
    (disks.mean_capacity() >= FILE_SYSTEM_FRACTION * volumes.bytes as f64)
        .then(|| bytes.min(volumes.bytes_max))
}
