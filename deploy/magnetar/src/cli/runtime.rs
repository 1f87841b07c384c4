//! Declares the flags that configure a server's async runtime.

use std::num::NonZeroUsize;
use std::time::Duration;

use magnetar_common::runtime::Settings;

/// Maximum value of `--coalescing`. A longer delay would save no further CPU time.
const COALESCING_MAX: Duration = Duration::from_millis(5);

/// The `--threads` and `--coalescing` flags.
#[derive(Debug, clap::Args)]
#[group(id = "runtime-threads")]
pub(super) struct Args {
    /// Number of worker threads that serve connections, 1 to 1024 [default: one per CPU core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024), value_name = "NUMBER")]
    threads: Option<u16>,
    /// Time for which small requests are collected and then served together when thousands arrive per second,
    /// which saves CPU time and disk syncs; 0us disables coalescing (us, ms; at most 5ms)
    #[arg(long, default_value = "500us", value_parser = pause, value_name = "TIME")]
    coalescing: Duration,
}

fn pause(text: &str) -> Result<Duration, String> {
    magnetar_tools::units::any_duration(text)
        .filter(|time| *time <= COALESCING_MAX)
        .ok_or_else(|| "must be a duration from 0us to 5ms, e.g. 500us".into())
}

impl Args {
    pub(super) fn settings(&self) -> Settings {
        let threads = self.threads.and_then(|threads| NonZeroUsize::new(threads.into()));
        Settings { threads, coalescing: self.coalescing }
    }
}
