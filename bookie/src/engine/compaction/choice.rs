//! Selects the entry logs that compaction rewrites into one new log.

use std::collections::BTreeMap;

use super::LogSpace;

/// Maximum number of live bytes copied into one new log. This bounds the free space and the time that one
/// rewrite needs.
pub(super) const LIVE_BYTES_MAX: u64 = 256 << 20;

/// Minimum number of small logs of similar size that triggers a merge. An entry is therefore copied once for
/// each eightfold growth of its log, and only a few small logs of each size remain.
const MERGED_MIN: usize = 8;

/// Maximum number of small logs merged at once. This bounds the number of logs that a merge holds open and
/// sorts.
const MERGED_MAX: usize = 256;

/// The unit of the size classes for merging. All logs below this size are in the smallest class.
const SIZE_MIN: u64 = 4096;

/// Selects logs whose share of live bytes is below `live_ratio`. Prefers logs that free the most space per
/// byte copied, and old logs over young ones, in which more entries may be deleted soon.
pub(super) fn sparse(mut spaces: Vec<LogSpace>, live_ratio: f64, free_bytes: u64) -> Vec<u64> {
    let is_worth_it = |space: &LogSpace| (space.live as f64) < live_ratio * (space.live + space.dead) as f64;
    spaces.retain(|space| space.dead > 0 && is_worth_it(space));
    let score = |space: &LogSpace| space.dead as f64 * space.age as f64 / (space.live + 1) as f64;
    spaces.sort_unstable_by(|a, b| score(b).total_cmp(&score(a)).then(a.log.cmp(&b.log)));
    within(spaces, free_bytes)
}

/// Selects logs below `small_bytes` to merge, from the smallest size class that has at least [`MERGED_MIN`]
/// logs.
pub(super) fn small(spaces: Vec<LogSpace>, small_bytes: u64, free_bytes: u64) -> Vec<u64> {
    let mut sizes: BTreeMap<u32, Vec<LogSpace>> = BTreeMap::new();
    for space in spaces {
        let bytes = space.live + space.dead;
        if bytes < small_bytes {
            sizes.entry((bytes / SIZE_MIN).max(1).ilog2() / 3).or_default().push(space);
        }
    }
    let Some(mut many) = sizes.into_values().find(|some| some.len() >= MERGED_MIN) else { return Vec::new() };
    many.sort_unstable_by_key(|space| space.log);
    many.truncate(MERGED_MAX);
    let chosen = within(many, free_bytes);
    if chosen.len() < MERGED_MIN { Vec::new() } else { chosen }
}

/// Returns the ids of as many logs from `spaces`, in order, as fit into one new log.
fn within(mut spaces: Vec<LogSpace>, free_bytes: u64) -> Vec<u64> {
    let mut live = 0;
    let bound = free_bytes.min(LIVE_BYTES_MAX.max(spaces.first().map_or(0, |first| first.live)));
    spaces.retain(|space| {
        let fits = live + space.live <= bound;
        live += if fits { space.live } else { 0 };
        fits
    });
    spaces.iter().map(|space| space.log).collect()
}
