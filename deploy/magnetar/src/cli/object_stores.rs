//! Declares the flags for a broker's object stores.

use std::time::Duration;

use magnetar_broker_log::offload::TierSettings;
use magnetar_tools::units;

use crate::object_stores::Settings;

#[derive(Debug, clap::Args)]
#[group(id = "object-stores")]
#[command(next_help_heading = "Object stores")]
pub(super) struct Args {
    /// Object stores for offloading and backups, comma-separated: a directory, or a bucket as in
    /// NAME=s3://bucket?region=eu-west-1&credentials=file:PATH; every broker needs the same ones [default: none]
    #[arg(long, value_delimiter = ',', value_name = "[NAME=]LOCATION")]
    object_store: Vec<String>,
    /// Maximum rate at which this broker uploads and verifies ledgers, in bytes per second, with an optional unit; 0
    /// means no limit
    #[arg(long, default_value = "64MiB", value_parser = units::bytes, value_name = "RATE")]
    offload_rate: u64,
    /// Time for which the objects of a deleted ledger are kept (ms, s, m, h); it must cover the age of your oldest backup
    /// of the metadata store
    #[arg(long, default_value = "24h", value_parser = units::positive_duration, value_name = "TIME")]
    offload_grace: Duration,
}

impl From<Args> for Settings {
    fn from(args: Args) -> Self {
        let upload_bytes_per_second = args.offload_rate;
        let deletion_grace = args.offload_grace;
        Settings {
            stores: args.object_store,
            tier: TierSettings { upload_bytes_per_second, deletion_grace, ..TierSettings::default() },
        }
    }
}
