//! Reports how long the TLS certificates of this process remain valid.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::clock::{Clock, SystemClock};
use crate::net::tls::{FileKind, certificates_in_use};

type SecondsByFile = Family<[(&'static str, String); 2], Gauge<f64, AtomicU64>>;

/// Registers the present values of the metrics. An unknown value is NaN.
pub(super) fn register(registry: &mut Registry) {
    // TLS compares a certificate's dates with the system's clock.
    let now_s = SystemClock::default().unix_ms() / 1000;
    let expiries = SecondsByFile::default();
    let lifetimes = SecondsByFile::default();
    for ((path, kind), validity) in certificates_in_use() {
        let kind = if kind == FileKind::Authorities { "authority" } else { "own" };
        let labels = [("file", path.to_string_lossy().into_owned()), ("kind", kind.to_owned())];
        let expiry = validity.map_or(f64::NAN, |validity| validity.end_s as f64 - now_s as f64);
        let lifetime = validity.map_or(f64::NAN, |validity| validity.end_s as f64 - validity.start_s as f64);
        expiries.get_or_create(&labels).set(expiry);
        lifetimes.get_or_create(&labels).set(lifetime);
    }
    let help = "Time until the certificate expires, which is negative afterwards";
    registry.register("magnetar_certificate_expiry_seconds", help, expiries);
    let help = "Time from the start of the certificate's validity to its end";
    registry.register("magnetar_certificate_lifetime_seconds", help, lifetimes);
}
