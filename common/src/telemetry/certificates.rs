//! Reports how long the TLS certificates of this process remain valid.

use std::fmt::Write;

use crate::clock::{Clock, SystemClock};
use crate::net::tls::{FileKind, certificates_in_use};

const EXPIRY: &str = "magnetar_certificate_expiry_seconds";
const LIFETIME: &str = "magnetar_certificate_lifetime_seconds";

/// Returns the metrics in Prometheus's text format, which are also valid OpenMetrics. An unknown value is NaN.
pub(super) fn metrics() -> String {
    let certificates = certificates_in_use();
    if certificates.is_empty() {
        return String::new();
    }
    // TLS compares a certificate's dates with the system's clock.
    let now_s = SystemClock::default().unix_ms() / 1000;
    let mut expiries = header(EXPIRY, "Time until the certificate expires, which is negative afterwards");
    let mut lifetimes = header(LIFETIME, "Time from the start of the certificate's validity to its end");
    for ((path, kind), validity) in certificates {
        let file = path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let kind = if kind == FileKind::Authorities { "authority" } else { "own" };
        let expiry = validity.map_or(f64::NAN, |validity| validity.end_s as f64 - now_s as f64);
        let lifetime = validity.map_or(f64::NAN, |validity| validity.end_s as f64 - validity.start_s as f64);
        _ = writeln!(expiries, "{EXPIRY}{{file=\"{file}\",kind=\"{kind}\"}} {expiry}");
        _ = writeln!(lifetimes, "{LIFETIME}{{file=\"{file}\",kind=\"{kind}\"}} {lifetime}");
    }
    expiries + &lifetimes
}

fn header(name: &str, help: &str) -> String {
    format!("# HELP {name} {help}.\n# TYPE {name} gauge\n")
}
