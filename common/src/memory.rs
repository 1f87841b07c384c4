//! Detects the process's memory limit, and scales default sizes to fit it.
//!
//! Every default buffer and cache size goes through [`fitting`], so that all of them together fit into a
//! small container. Those that gain from more memory also grow with it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Memory limit from which the default sizes apply unscaled. A standalone server's defaults use less than
/// half of it, which leaves the rest for topics, connections and the kernel.
pub const COMFORTABLE_BYTES: u64 = 2 << 30;

static CONFIGURED_LIMIT: OnceLock<u64> = OnceLock::new();

/// Sets a memory limit below the detected one. Only the first call has an effect, and only on sizes that are
/// computed afterwards.
pub fn set_limit(bytes: u64) {
    let _ = CONFIGURED_LIMIT.set(bytes);
}

/// Returns the memory limit in bytes. It is the minimum of the configured limit, the limits of the process's
/// cgroup and its ancestors, and the machine's memory.
pub fn limit() -> u64 {
    static LIMIT: OnceLock<u64> = OnceLock::new();
    let seen = *LIMIT.get_or_init(|| detect_limit(Path::new("/")).unwrap_or(u64::MAX));
    CONFIGURED_LIMIT.get().map_or(seen, |configured| seen.min(*configured))
}

/// Returns `bytes`, scaled down proportionally if the memory limit is below [`COMFORTABLE_BYTES`].
pub fn fitting(bytes: usize) -> usize {
    proportion(bytes, limit())
}

/// Returns [`fitting`] of `bytes`, plus half as much for each further [`COMFORTABLE_BYTES`] of the memory limit.
pub fn growing(bytes: usize) -> usize {
    // A limit that could not be detected says nothing about the machine.
    if limit() == u64::MAX { bytes } else { grown(bytes, limit()) }
}

fn grown(bytes: usize, limit: u64) -> usize {
    let further = u128::from(limit.saturating_sub(COMFORTABLE_BYTES));
    let growth = further * bytes as u128 / u128::from(2 * COMFORTABLE_BYTES);
    proportion(bytes, limit).saturating_add(usize::try_from(growth).unwrap_or(usize::MAX))
}

fn proportion(bytes: usize, limit: u64) -> usize {
    let part = u128::from(limit.min(COMFORTABLE_BYTES)) * bytes as u128 / u128::from(COMFORTABLE_BYTES);
    usize::try_from(part).unwrap_or(bytes)
}

/// Returns the lowest of the machine's memory and the cgroup limits, read from `proc` and `sys` under `root`.
fn detect_limit(root: &Path) -> Option<u64> {
    let machine = fs::read_to_string(root.join("proc/meminfo")).ok();
    let machine = machine.as_deref().and_then(|text| {
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix(" kB")?;
        Some(kib.parse::<u64>().ok()? << 10)
    });
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(|group| limits_of(root, group));
    limits.chain(machine).min()
}

/// Returns the memory limits of a cgroup, given as `NUMBER:CONTROLLERS:/PATH`, and of its ancestors. In a
/// container the path may be the host's, in which case only some of the ancestors exist.
fn limits_of(root: &Path, group: &str) -> Vec<u64> {
    let mut fields = group.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    // The kernel throttles a group above `memory.high` until it barely runs, so that value is a limit too.
    let (top, files): (_, &[&str]) = match controllers {
        "" => (root.join("sys/fs/cgroup"), &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            (root.join("sys/fs/cgroup/memory"), &["memory.limit_in_bytes"])
        }
        _ => return Vec::new(),
    };
    let within: PathBuf = path.trim_start_matches('/').into();
    let groups = within.ancestors().map(|group| top.join(group));
    let paths = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
    paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tightest_limit_around_the_process_counts() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, text).expect("a file");
        };
        assert_eq!(detect_limit(root.path()), None);
        write("proc/meminfo", "MemTotal:        4194304 kB\nMemFree:  1 kB\n");
        assert_eq!(detect_limit(root.path()), Some(4 << 30));

        write("proc/self/cgroup", "0::/pod/container\n");
        write("sys/fs/cgroup/pod/container/memory.max", "max\n");
        assert_eq!(detect_limit(root.path()), Some(4 << 30));
        write("sys/fs/cgroup/pod/memory.max", "1073741824\n");
        assert_eq!(detect_limit(root.path()), Some(1 << 30));
        write("sys/fs/cgroup/pod/container/memory.high", "805306368\n");
        write("sys/fs/cgroup/pod/memory.high", "max\n");
        assert_eq!(detect_limit(root.path()), Some(768 << 20));
        write("sys/fs/cgroup/pod/memory.high", "671088640\n");
        assert_eq!(detect_limit(root.path()), Some(640 << 20));

        // This is cgroup v1 as seen from a container. The path is the host's, and the limit is at the root of
        // the hierarchy.
        write("proc/self/cgroup", "4:memory:/docker/4711\n2:cpu,cpuacct:/\n");
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n");
        assert_eq!(detect_limit(root.path()), Some(512 << 20));
    }

    #[test]
    fn a_growing_size_takes_half_its_share_of_further_memory() {
        assert_eq!(grown(256 << 20, 512 << 20), 64 << 20);
        assert_eq!(grown(256 << 20, 2 << 30), 256 << 20);
        assert_eq!(grown(256 << 20, 130 << 30), (256 << 20) + (8 << 30));
    }

    #[test]
    fn sizes_shrink_with_the_memory_and_never_grow() {
        assert_eq!(proportion(128 << 20, 64 << 30), 128 << 20);
        assert_eq!(proportion(128 << 20, 512 << 20), 32 << 20);
        assert_eq!(proportion(usize::MAX, u64::MAX), usize::MAX);
    }
}
