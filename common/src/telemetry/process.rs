//! Reports the resources of this process under the names that Prometheus's client libraries use, and its certificates.

use std::fmt::Write;

use crate::usage;

/// Returns the process's metrics in Prometheus's text format, or in OpenMetrics. A value that the kernel does not report is omitted.
pub fn metrics(is_open_metrics: bool) -> String {
    let open_files = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let rows = [
        (
            "process_cpu_seconds_total",
            "counter",
            "CPU time of the process",
            usage::cpu_time().map(|time| time.as_secs_f64()),
        ),
        (
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory",
            usage::resident_bytes().map(|bytes| bytes as f64),
        ),
        ("process_open_fds", "gauge", "Open files and sockets", open_files),
        ("process_max_fds", "gauge", "Limit on open files and sockets", limit.map(|files| files as f64)),
        (
            "process_start_time_seconds",
            "gauge",
            "Start time of the process, in seconds since 1970",
            start_time(),
        ),
    ];
    let mut text = String::new();
    for (name, kind, help, value) in rows {
        let family = if is_open_metrics { name.trim_end_matches("_total") } else { name };
        if let Some(value) = value {
            _ = writeln!(text, "# HELP {family} {help}.\n# TYPE {family} {kind}\n{name} {value}");
        }
    }
    text + &super::certificates::metrics()
}

fn start_time() -> Option<f64> {
    static STARTED: std::sync::OnceLock<Option<f64>> = std::sync::OnceLock::new();
    *STARTED.get_or_init(|| {
        let system = std::fs::read_to_string("/proc/stat").ok()?;
        let process = std::fs::read_to_string("/proc/self/stat").ok()?;
        let boot: f64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
        // The start time is field 22. Counting starts after the process name, which may contain spaces.
        let ticks: f64 = process.rsplit(')').next()?.split_whitespace().nth(19)?.parse().ok()?;
        Some(boot + ticks / rustix::param::clock_ticks_per_second() as f64)
    })
}
