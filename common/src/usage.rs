//! Measures the CPU time and memory usage of this process.

use std::fs;
use std::time::Duration;

/// Returns the total user and system CPU time of all threads since the process started, or `None` if the
/// kernel does not report it.
pub fn cpu_time() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The times are fields 14 and 15. Counting starts after the process name, which may contain spaces.
    let mut fields = stat.rsplit(')').next()?.split_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    let ticks = rustix::param::clock_ticks_per_second();
    Some(Duration::from_secs_f64((user + system) as f64 / ticks as f64))
}

/// Returns the resident memory of this process, in bytes.
pub fn resident_bytes() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * u64::try_from(rustix::param::page_size()).ok()?)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_process_takes_some_memory_and_time_never_runs_back() {
        assert!(resident_bytes().expect("a size") > 1 << 16);
        let before = cpu_time().expect("a time");
        assert!(cpu_time().expect("a time") >= before);
    }
}
