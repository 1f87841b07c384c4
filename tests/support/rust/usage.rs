//! Reads the resource usage of a process from `/proc`.
//!
//! The benchmarks and the chaos suite use this module. It must not depend on what kind of process it
//! measures.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};

/// Returns the CPU time of all threads of a process, in user and system mode.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The times are fields 14 and 15. Counting starts after the process name, because the name may contain
    // spaces.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect::<Vec<_>>();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok());
    let total = ticks(11).zip(ticks(12)).map(|(user, system)| user + system);
    Ok(total.context("times in /proc/PID/stat")? as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the CPU time of the live threads whose name does not start with `excluded_prefix`. The resolution is a
/// nanosecond, whereas that of [`cpu_seconds`] is 10 ms.
pub fn cpu_seconds_of_threads(pid: u32, excluded_prefix: &str) -> Result<f64> {
    let mut total = 0.0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?.path();
        if fs::read_to_string(thread.join("comm")).is_ok_and(|name| !name.starts_with(excluded_prefix)) {
            // A thread that has just exited counts as zero.
            total += scheduled_seconds(&thread.join("schedstat")).unwrap_or(0.0);
        }
    }
    Ok(total)
}

/// Returns the CPU time of the calling thread, with nanosecond resolution.
pub fn thread_scheduled_seconds() -> Result<f64> {
    scheduled_seconds(Path::new("/proc/thread-self/schedstat"))
}

fn scheduled_seconds(path: &Path) -> Result<f64> {
    let stat = fs::read_to_string(path)?;
    let nanoseconds = stat.split(' ').next().and_then(|field| field.parse::<u64>().ok());
    Ok(nanoseconds.context("a time in schedstat")? as f64 / 1e9)
}

/// Returns the resident memory of a process in MB (10^6 bytes).
pub fn rss_mb(pid: u32) -> Result<f64> {
    status_mb(pid, "VmRSS:")
}

/// Returns the peak resident memory of a process in MB (10^6 bytes).
pub fn peak_rss_mb(pid: u32) -> Result<f64> {
    status_mb(pid, "VmHWM:")
}

/// Returns the bytes that the process has caused to be read from and written to storage, with or without the
/// page cache.
pub fn disk_bytes(pid: u32) -> Result<(u64, u64)> {
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let field = |name: &str| {
        let value = io.lines().find_map(|line| line.strip_prefix(name)).with_context(|| name.to_owned())?;
        value.trim().parse::<u64>().with_context(|| name.to_owned())
    };
    Ok((field("read_bytes:")?, field("write_bytes:")?))
}

fn status_mb(pid: u32, name: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)).with_context(|| name.to_owned())?;
    let kib = line.trim().trim_end_matches(" kB").parse::<f64>().context("a size in kB")?;
    Ok(kib * 1024.0 / 1e6)
}

/// Returns how often the live threads of a process have been scheduled so far.
pub fn context_switches(pid: u32) -> Result<u64> {
    let of_thread = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        stat.split_whitespace().nth(2)?.parse::<u64>().ok()
    };
    Ok(fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter_map(of_thread).sum())
}

/// Returns the number of open file descriptors of a process.
pub fn open_files(pid: u32) -> Result<usize> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count())
}

/// Returns the number of threads of a process.
pub fn threads(pid: u32) -> Result<usize> {
    Ok(fs::read_dir(format!("/proc/{pid}/task"))?.count())
}

/// Returns the disk usage of a folder in MB (10^6 bytes). Files that are deleted during the scan count as
/// zero.
pub fn folder_mb(folder: &Path) -> f64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => folder_mb(&entry.path()),
        Ok(metadata) => metadata.blocks() as f64 * 512.0 / 1e6,
        Err(_) => 0.0,
    };
    entries.map(size).sum()
}
