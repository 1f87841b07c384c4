//! Measures the CPU time and memory usage of this process.

use std::fs;
use std::sync::OnceLock;
use std::time::Duration;

static INSTALLED: OnceLock<Box<dyn Meter>> = OnceLock::new();

/// The source of the measurements. Brokers exchange them, so a simulation needs a repeatable source.
pub trait Meter: Send + Sync + 'static {
    /// See [`cpu_time`].
    fn cpu_time(&self) -> Option<Duration>;
    /// See [`resident_bytes`].
    fn resident_bytes(&self) -> Option<u64>;
    /// See [`cores`].
    fn cores(&self) -> usize;

    fn process(&self) -> Process {
        Process::default()
    }
}

/// Further facts about this process. A value is `None` if it is unknown.
#[derive(Default)]
pub struct Process {
    pub(crate) open_files: Option<usize>,
    pub(crate) open_files_max: Option<u64>,
    /// The start of the process, in seconds since 1970.
    pub(crate) start_time_seconds: Option<f64>,
}

struct Kernel;

impl Meter for Kernel {
    fn cpu_time(&self) -> Option<Duration> {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        // The times are fields 14 and 15. Counting starts after the process name, which may contain spaces.
        let mut fields = stat.rsplit(')').next()?.split_whitespace().skip(11);
        let user: u64 = fields.next()?.parse().ok()?;
        let system: u64 = fields.next()?.parse().ok()?;
        let ticks = rustix::param::clock_ticks_per_second();
        Some(Duration::from_secs_f64((user + system) as f64 / ticks as f64))
    }

    fn resident_bytes(&self) -> Option<u64> {
        let statm = fs::read_to_string("/proc/self/statm").ok()?;
        let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
        Some(pages * u64::try_from(rustix::param::page_size()).ok()?)
    }

    fn cores(&self) -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }

    fn process(&self) -> Process {
        Process {
            open_files: fs::read_dir("/proc/self/fd").ok().map(Iterator::count),
            open_files_max: rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
            start_time_seconds: start_time(),
        }
    }
}

fn start_time() -> Option<f64> {
    static STARTED: OnceLock<Option<f64>> = OnceLock::new();
    *STARTED.get_or_init(|| {
        let system = fs::read_to_string("/proc/stat").ok()?;
        let process = fs::read_to_string("/proc/self/stat").ok()?;
        let boot: f64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
        // The start time is field 22. Counting starts after the process name, which may contain spaces.
        let ticks: f64 = process.rsplit(')').next()?.split_whitespace().nth(19)?.parse().ok()?;
        Some(boot + ticks / rustix::param::clock_ticks_per_second() as f64)
    })
}

/// Replaces the kernel's measurements with those of `meter`.
///
/// # Panics
/// Panics if something has already been measured, or if a meter is already installed.
pub fn install_meter(meter: impl Meter) {
    assert!(
        INSTALLED.set(Box::new(meter)).is_ok(),
        "a meter is installed once, before the first measurement"
    );
}

fn meter() -> &'static dyn Meter {
    &**INSTALLED.get_or_init(|| Box::new(Kernel))
}

/// Returns the total user and system CPU time of all threads since the process started, or `None` if the
/// kernel does not report it.
pub fn cpu_time() -> Option<Duration> {
    meter().cpu_time()
}

/// Returns the resident memory of this process, in bytes.
pub fn resident_bytes() -> Option<u64> {
    meter().resident_bytes()
}

pub(crate) fn process() -> Process {
    meter().process()
}

/// Returns the number of cores that this process can use.
pub fn cores() -> usize {
    meter().cores()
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
