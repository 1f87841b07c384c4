//! The tools for a bookie's place in its cluster: they work on the metadata store, wherever they run.
//!
//! Called by: `magnetar bookie`.
//! Must never know: how copies are made; that is `magnetar_ledger::replication`.

pub(super) mod drain;
pub(super) mod forget;
pub(super) mod readmit;
pub(super) mod under_replicated;

use magnetar_common::metadata::SharedMetadata;
use magnetar_common::{Environment, layout};

use crate::cli::metadata;

/// The store that the flags name, which must be a cluster's: in another one nothing is lost, drained or known.
async fn connect(args: metadata::Args) -> anyhow::Result<(SharedMetadata, Environment)> {
    let env = Environment::system();
    let settings = crate::metadata::Settings::from(args);
    let store = crate::metadata::connect(&settings, "bookie tool", &env).await?;
    anyhow::ensure!(
        store.get(layout::INSTANCE_ID).await?.is_some(),
        "the metadata store {} holds no cluster: name the one that the bookies use with --metadata",
        settings.address()
    );
    Ok((store, env))
}

/// Writes a line. Who has closed the pipe wants no more; the exit code still counts.
fn say(line: &str) {
    let _ = crate::output::print(line);
}
