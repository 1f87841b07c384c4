//! Declares a bookie's tuning flags: journal device, caches and background rates. All have good defaults.
//!
//! Each flag maps to one field of the bookie's config; this module does not interpret the values.

use std::path::PathBuf;
use std::time::Duration;

use magnetar_bookie::{Config, JournalDevice};
use magnetar_common::memory;
use magnetar_tools::units;

/// The size of each cache with 2 GiB of memory.
const CACHE_BYTES: usize = 64 << 20;
/// A larger write cache would stay empty, because the default `--journal-limit` causes a flush first.
const DEFAULT_WRITE_CACHE_BYTES_MAX: usize = 256 << 20;

/// The tuning flags of `magnetar bookie`.
#[derive(Debug, clap::Args)]
#[group(id = "tuning")]
pub(super) struct Args {
    /// I/O mode of the journal: auto (the best mode that the disk supports), direct (without asynchronous writes)
    /// or buffered
    #[arg(long, default_value_t = JournalDevice::Auto, value_name = "DEVICE")]
    journal_device: JournalDevice,
    /// Size of each journal segment file, in bytes or with a unit
    #[arg(long, default_value = "64MiB", value_parser = units::bytes, value_name = "SIZE")]
    journal_segment: u64,
    /// Amount of journal data since the last checkpoint that triggers the next checkpoint, in bytes or with a
    /// unit; a larger value makes restarts slower
    #[arg(long, default_value = "256MiB", value_parser = units::bytes, value_name = "SIZE")]
    journal_limit: u64,
    /// Size of the write cache, which holds entries until they are flushed to an entry log, in bytes or with
    /// a unit [default: 64MiB with 2 GiB of memory, plus 1/64 of further memory, up to 256MiB]
    #[arg(long, value_parser = units::bytes, value_name = "SIZE")]
    write_cache: Option<u64>,
    /// Size of the read-ahead cache for sequential readers, in bytes or with a unit; 0 disables the cache
    /// [default: 64MiB with 2 GiB of memory, plus 1/64 of further memory]
    #[arg(long, value_parser = units::bytes, value_name = "SIZE")]
    read_cache: Option<u64>,
    /// Maximum size of the stored ledgers, for a bookie that shares its ledger disk, in bytes or with a unit; the bookie
    /// treats it as the size of that disk [default: the whole disk]
    #[arg(long, value_parser = units::bytes, value_name = "SIZE")]
    capacity: Option<u64>,
    /// Free disk space below which the bookie becomes read-only, in bytes or with a unit; capped at a tenth
    /// of the disk's size
    #[arg(long, default_value = "512MiB", value_parser = units::bytes, value_name = "SIZE")]
    free_space_min: u64,
    /// Interval between garbage collection scans, which find deleted ledgers whose notification was missed
    /// (ms, s, m, h)
    #[arg(long, default_value = "15m", value_parser = units::duration, value_name = "TIME")]
    gc_interval: Duration,
    /// Delay between the two checks that must both find a ledger deleted before its entries are dropped (ms,
    /// s, m, h)
    #[arg(long, default_value = "30s", value_parser = units::duration, value_name = "TIME")]
    gc_grace: Duration,
    /// An entry log is compacted when its fraction of live data falls below this ratio, 0 to 1
    #[arg(long, default_value_t = 0.8, value_name = "SHARE")]
    compaction_live_ratio: f64,
    /// Maximum rate of entry log compaction, in bytes per second, with an optional unit; 0 disables
    /// compaction
    #[arg(long, default_value = "64MiB", value_parser = units::bytes, value_name = "RATE")]
    compaction_rate: u64,
    /// Rate at which stored entries are verified in the background, in bytes per second, with an optional
    /// unit; 0 disables scrubbing
    #[arg(long, default_value = "4MiB", value_parser = units::bytes, value_name = "RATE")]
    scrub_rate: u64,
}

impl Args {
    /// Returns the config of a bookie that uses these directories.
    pub(super) fn config(self, journal_dir: PathBuf, ledger_dirs: Vec<PathBuf>) -> Config {
        // A size that overflows `usize` saturates, and the bookie's config validation then rejects it.
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let defaults = Config::new(journal_dir, ledger_dirs);
        let cache_bytes = memory::growing(CACHE_BYTES);
        let write_cache_bytes = cache_bytes.clamp(defaults.write_cache_bytes, DEFAULT_WRITE_CACHE_BYTES_MAX);
        Config {
            journal_device: self.journal_device,
            segment_bytes: self.journal_segment,
            journal_bytes: self.journal_limit,
            write_cache_bytes: self.write_cache.map_or(write_cache_bytes, size),
            read_cache_bytes: self.read_cache.map_or(cache_bytes, size),
            capacity_bytes: self.capacity,
            free_bytes_min: self.free_space_min,
            gc_interval: self.gc_interval,
            gc_grace: self.gc_grace,
            compaction_live_ratio: self.compaction_live_ratio,
            compaction_bytes_per_second: self.compaction_rate,
            scrub_bytes_per_second: self.scrub_rate,
            ..defaults
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn config(line: &str) -> Config {
        let line = Line::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{error}"));
        line.args.config("/j".into(), vec!["/l".into()])
    }

    #[test]
    fn flag_defaults_equal_the_defaults_of_the_bookie_config_except_that_the_caches_grow() {
        let defaults = Config::new("/j".into(), vec!["/l".into()]);
        let found = config("x");
        assert_eq!(found.read_cache_bytes, memory::growing(CACHE_BYTES));
        assert!(
            (defaults.write_cache_bytes..=DEFAULT_WRITE_CACHE_BYTES_MAX).contains(&found.write_cache_bytes)
        );
        let Config { read_cache_bytes, write_cache_bytes, .. } = found;
        assert_eq!(
            format!("{found:?}"),
            format!("{:?}", Config { read_cache_bytes, write_cache_bytes, ..defaults })
        );
    }

    #[test]
    fn flags_take_units_and_reach_the_bookie() {
        let found = config(
            "x --journal-device buffered --journal-limit 1GiB --gc-grace 5m --compaction-rate 0 --scrub-rate 8MiB",
        );
        assert_eq!((found.journal_device, found.journal_bytes), (JournalDevice::Buffered, 1 << 30));
        assert_eq!(found.gc_grace, Duration::from_secs(300));
        assert_eq!((found.compaction_bytes_per_second, found.scrub_bytes_per_second), (0, 8 << 20));
        assert_eq!(config("x --capacity 64MiB").capacity_bytes, Some(64 << 20));
        assert!(Line::try_parse_from(["x", "--scrub-rate", "4x"]).is_err());
    }
}
