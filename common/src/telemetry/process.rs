//! Reports the resources of this process under the names that Prometheus's client libraries use, and its certificates.
//! A value that the kernel does not report is omitted.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::certificates;
use super::text::Text;
use crate::usage;

const CPU_HELP: &str = "CPU time of the process";

/// Registers the present values of the process's metrics, for a scrape in OpenMetrics.
pub fn register(registry: &mut Registry) {
    if let Some(time) = usage::cpu_time() {
        registry.register("process_cpu_seconds", CPU_HELP, ConstCounter::new(time.as_secs_f64()));
    }
    register_gauges(registry);
}

/// Returns the process's metrics in the text format 0.0.4, where a counter's type is declared under its full name.
pub fn render() -> String {
    let mut text = Text::default();
    if let Some(time) = usage::cpu_time() {
        text.counter("process_cpu_seconds_total", CPU_HELP, &[], time.as_secs_f64());
    }
    let mut registry = Registry::default();
    register_gauges(&mut registry);
    text.gauges(&registry);
    text.finish()
}

fn register_gauges(registry: &mut Registry) {
    let process = usage::process();
    if let Some(bytes) = usage::resident_bytes() {
        registry.register("process_resident_memory_bytes", "Resident memory", ConstGauge::new(bytes));
    }
    if let Some(files) = process.open_files {
        registry.register("process_open_fds", "Open files and sockets", ConstGauge::new(files));
    }
    if let Some(files) = process.open_files_max {
        registry.register("process_max_fds", "Limit on open files and sockets", ConstGauge::new(files));
    }
    if let Some(seconds) = process.start_time_seconds {
        let help = "Start time of the process, in seconds since 1970";
        registry.register("process_start_time_seconds", help, ConstGauge::new(seconds));
    }
    certificates::register(registry);
}
