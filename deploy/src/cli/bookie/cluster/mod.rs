//! Implements the `magnetar bookie` tools for cluster membership. They need no bookie's directories, so
//! they run on any machine.
//!
//! Re-replication itself is implemented in `magnetar_ledger::replication`.

pub(super) mod drain;
pub(super) mod forget;
pub(super) mod readmit;
pub(super) mod rebalance;
pub(super) mod under_replicated;

use magnetar_common::metadata::SharedMetadata;
use magnetar_common::{Environment, layout};

use crate::cli::metadata;

/// Connects to the metadata store. Fails if the store contains no cluster, because the tools would otherwise
/// report misleading empty results.
async fn connect(args: metadata::Args) -> anyhow::Result<(SharedMetadata, Environment)> {
    let env = Environment::system();
    let settings = crate::metadata::Settings::from(args);
    let store = crate::metadata::connect(&settings, "bookie tool", &env).await?;
    anyhow::ensure!(
        store.get(layout::INSTANCE_ID).await?.is_some(),
        "the metadata store {} holds no cluster; set --metadata to the store that the bookies use",
        settings.address()
    );
    Ok((store, env))
}

/// Prints a line. A write error, such as a closed pipe, is ignored so that the tool still returns its own
/// exit code.
fn print_line(line: &str) {
    let _ = crate::output::print(line);
}
