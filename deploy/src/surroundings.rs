//! Environment variables as surroundings really set them: empty where an operator left one out, or made by Kubernetes.
//!
//! Called by: `main`, for the layers below the flags.
//! Must never know: which flag a variable belongs to.

use std::ffi::OsString;

use magnetar_common::telemetry;

/// The value that an operator gave to a variable. One that is passed over is told of in the log.
pub(crate) fn variable(name: &str) -> Option<OsString> {
    let value = std::env::var_os(name)?;
    match meaning(&value.to_string_lossy()) {
        Meaning::Unset => None,
        Meaning::Kubernetes => {
            telemetry::warn_early(format!(
                "{name}={} is passed over: Kubernetes makes it for a service of that name; `enableServiceLinks: false` in \
                 the pod keeps it away",
                value.to_string_lossy()
            ));
            None
        }
        Meaning::Setting => Some(value),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Meaning {
    /// Compose files and manifests set what nobody filled in to nothing.
    Unset,
    /// For a service `magnetar-bookie` each pod gets `MAGNETAR_BOOKIE_PORT=tcp://10.0.0.7:3181`. No setting has that form.
    Kubernetes,
    Setting,
}

fn meaning(value: &str) -> Meaning {
    let is_port = |address: &str| {
        address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    match value.split_once("://") {
        None if value.trim().is_empty() => Meaning::Unset,
        Some(("tcp" | "udp" | "sctp", address)) if is_port(address) => Meaning::Kubernetes,
        _ => Meaning::Setting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_meant_as_a_setting_is_told_from_settings() {
        for value in ["", " "] {
            assert_eq!(meaning(value), Meaning::Unset);
        }
        for value in ["tcp://10.0.0.7:3181", "tcp://[fd00::7]:3181", "udp://10.0.0.7:53"] {
            assert_eq!(meaning(value), Meaning::Kubernetes);
        }
        for value in ["3181", "etcd://a:2379,b:2379", "outside=pulsar://a:6650", "tcp://a", "http://a:80"] {
            assert_eq!(meaning(value), Meaning::Setting);
        }
    }
}
