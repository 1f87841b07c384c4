//! Starts a bookie against a cluster's metadata, including a bookie that lost its disk.
//!
//! The bookie and standalone roles both use this module. `magnetar_ledger::replication` decides whether the
//! bookie may start.

use anyhow::Context;
use magnetar_bookie::{Bookie, Config, IdentityError, StartError};
use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;
use magnetar_ledger::Client;
use magnetar_ledger::replication::readmission;
use magnetar_proto::bookkeeper::BookieId;

use super::recovery;

/// Starts a bookie. A known bookie with empty directories rejoins only if it has been readmitted; otherwise
/// this fails with the message that `emptied` returns.
pub(crate) async fn start(
    config: Config,
    store: &SharedMetadata,
    env: &Environment,
    client: &Client,
    emptied: impl FnOnce(&BookieId) -> String,
) -> anyhow::Result<Bookie> {
    let welcome = recovery::welcome(client.clone());
    let started = Bookie::start_if_welcome(config.clone(), store.clone(), env.clone(), welcome).await;
    let bookie = match started {
        Err(StartError::Identity(IdentityError::DataLost { bookie })) => {
            let readmitted = readmission::readmit(client, &bookie).await?;
            let ledgers = readmitted.with_context(|| emptied(&bookie))?;
            tracing::warn!(%bookie, ledgers, "this bookie has lost its data; its ledgers are marked for re-replication");
            Bookie::start(config, store.clone(), env.clone()).await?
        }
        Err(StartError::Identity(IdentityError::Missing { dir })) if dir == config.journal_dir => {
            let ledgers: Vec<_> = config.ledger_dirs.iter().map(|dir| dir.display().to_string()).collect();
            anyhow::bail!(
                "the journal directory {} is empty, and the ledgers in {} are incomplete without it; \
                 restore the journal. If it is lost, also remove these ledger directories, then run \
                 `magnetar bookie readmit ID`",
                dir.display(),
                ledgers.join(", ")
            )
        }
        started => started?,
    };
    // The bookie either has its data or has rejoined, so any readmission record is obsolete.
    if let Err(error) = readmission::withdraw(store, bookie.id()).await {
        tracing::warn!(bookie = %bookie.id(), %error, "could not remove this bookie's readmission record; retrying at the next start");
    }
    Ok(bookie)
}
