//! Starts a bookie, and explains why one with empty directories may not start.
//!
//! The bookie and standalone roles both use this module.

use magnetar_bookie::{Bookie, Config, IdentityError, StartError};
use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;

/// Starts a bookie whose damage the caller passes to re-replication. A known bookie with empty directories starts only if
/// it has been readmitted. Otherwise the error ends with the advice that `if_lost` returns for the bookie's id.
pub(crate) async fn start(
    config: Config,
    store: &SharedMetadata,
    env: &Environment,
    if_lost: impl FnOnce(&str) -> String,
) -> anyhow::Result<Bookie> {
    match Bookie::start(config.clone(), store.clone(), env.clone()).await {
        Err(StartError::Identity(IdentityError::DataLost { bookie })) => anyhow::bail!(
            "bookie {bookie} is known to the cluster, but its data directories are empty ({}); mount its disk or restore \
             its data. If the data is lost, {}",
            config.journal_dir.display(),
            if_lost(bookie.as_str())
        ),
        Err(StartError::Identity(IdentityError::Missing { dir })) => anyhow::bail!(
            "the {} directory {} is empty although other directories of this bookie are not; mount its disk or restore its \
             data. If the disk was replaced, leave the other directories as they are and {}",
            if config.journal_dirs().contains(&dir) { "journal" } else { "ledger" },
            dir.display(),
            if_lost(config.bookie_id.as_ref().map_or("ID", |id| id.as_str()))
        ),
        started => Ok(started?),
    }
}
