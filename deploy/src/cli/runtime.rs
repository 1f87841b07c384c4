//! The flags of a role's threads.

use std::num::NonZeroUsize;
use std::time::Duration;

use magnetar_common::runtime::Settings;

/// Longer pauses would save no more.
const COALESCING_MAX: Duration = Duration::from_millis(5);

/// See the module.
#[derive(Debug, clap::Args)]
#[group(id = "runtime-threads")]
pub(super) struct Args {
    /// Threads that serve connections [default: one for each core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024), value_name = "NUMBER")]
    threads: Option<u16>,
    /// When thousands of small requests come each second, they gather for so long and are served together, which saves CPU
    /// and syncs; 0us serves each at once (us, ms)
    #[arg(long, default_value = "500us", value_parser = pause, value_name = "TIME")]
    coalescing: Duration,
}

fn pause(text: &str) -> Result<Duration, String> {
    super::units::any_duration(text.strip_prefix('+').unwrap_or(text))
        .filter(|time| *time <= COALESCING_MAX)
        .ok_or_else(|| "use a time from 0us to 5ms, as in 500us".into())
}

impl Args {
    pub(super) fn settings(&self) -> Settings {
        let threads = self.threads.and_then(|threads| NonZeroUsize::new(threads.into()));
        Settings { threads, coalescing: self.coalescing }
    }
}
