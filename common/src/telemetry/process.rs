//! Reports the resources of this process under the names that Prometheus's client libraries use, and its certificates.

use std::fmt::Write;

use crate::usage;

/// Returns the process's metrics in Prometheus's text format, or in OpenMetrics. A value that the kernel does not report is omitted.
pub fn metrics(is_open_metrics: bool) -> String {
    let process = usage::process();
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
        ("process_open_fds", "gauge", "Open files and sockets", process.open_files.map(|files| files as f64)),
        (
            "process_max_fds",
            "gauge",
            "Limit on open files and sockets",
            process.open_files_max.map(|files| files as f64),
        ),
        (
            "process_start_time_seconds",
            "gauge",
            "Start time of the process, in seconds since 1970",
            process.start_time_seconds,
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
