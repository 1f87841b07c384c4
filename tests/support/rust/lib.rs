//! Provides the harness with which all suites drive real `magnetar` processes.
//!
//! The test targets of this package use it. It must not use the broker's or the bookie's code, because the
//! suites test the process that a user runs, through the sockets that a user has.

pub mod bookkeeper;
pub mod checker;
pub mod cluster;
pub mod counters;
pub mod disk;
pub mod driver;
pub mod etcd;
pub mod http;
pub mod java;
pub mod lone;
pub mod network;
pub mod process;
pub mod proxy;
pub mod publisher;
pub mod python;
pub mod raw;
pub mod role;
pub mod scalable;
pub mod secured;
pub mod site;
pub mod soak;
pub mod usage;
pub mod verbs;
pub mod wait;

/// Returns `full` under `tests/run full`, and `sample` in any other run.
pub fn sample_or_full<T>(sample: T, full: T) -> T {
    if std::env::var_os("MAGNETAR_TEST_FULL").is_some() { full } else { sample }
}

/// Returns the number in the environment variable `name`, or `default` if it is not set. Panics if it is not a number.
pub fn env_number<T: std::str::FromStr>(name: &str, default: T) -> T {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} must be a number, but is {text:?}")),
        Err(_) => default,
    }
}
