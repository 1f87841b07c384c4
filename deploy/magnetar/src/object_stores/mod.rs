//! Connects a broker to the object stores that its operator names, through the `object_store` crate.
//!
//! The source of credentials is always explicit, and a secret must never appear in an error.

mod adapter;
mod bucket;
mod connect;
mod directory;
mod listing;
mod location;
mod secrets;

use std::sync::Arc;

use anyhow::{Context, ensure};
use magnetar_broker_log::offload::{Store, Tier, TierSettings};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;

use self::directory::Directory;
use self::location::Location;

#[derive(Clone, Default)]
pub(crate) struct Settings {
    /// The values of `--object-store`.
    pub(crate) stores: Vec<String>,
    pub(crate) tier: TierSettings,
}

/// A value may hold a misplaced secret, so none is shown.
impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} object stores", self.stores.len())
    }
}

impl Settings {
    /// Builds the broker's stores. No request is sent, so a broker starts while a store is down.
    pub(crate) fn connect(&self, clock: &SharedClock) -> anyhow::Result<Connected> {
        let mut directories = Vec::new();
        let mut stores: Vec<Store> = Vec::new();
        for (number, text) in (1..).zip(&self.stores) {
            let location = Location::parse(text)
                .with_context(|| format!("value {number} of --object-store is invalid"))?;
            let name = location.name.clone();
            let store = connect::connect(location, &mut directories)
                .with_context(|| format!("cannot use object store {name}"))?;
            ensure!(
                stores.iter().all(|other| other.info.name != name && other.info.bucket != store.info.bucket),
                "object store {name} has the name or the bucket of another one; write each as NAME=LOCATION"
            );
            stores.push(store);
        }
        let tier = (!stores.is_empty()).then(|| Tier::new(stores, self.tier, Arc::clone(clock)));
        Ok(Connected { tier, directories })
    }
}

/// A broker's stores before it has reached the metadata store.
pub(crate) struct Connected {
    tier: Option<Arc<Tier>>,
    directories: Vec<Arc<Directory>>,
}

impl Connected {
    /// Registers the directories, and probes each store in the background.
    /// Returns the broker's stores, or `None` if it has none.
    pub(crate) async fn register(self, metadata: &SharedMetadata) -> anyhow::Result<Option<Arc<Tier>>> {
        for directory in &self.directories {
            directory.register(metadata).await.context("cannot read the record of a directory store")?;
        }
        if let Some(tier) = &self.tier {
            for store in tier.stores() {
                tokio::spawn(probe(Arc::clone(store)));
            }
        }
        Ok(self.tier)
    }
}

/// Sends a store its first request, so that its health is known before anything needs it. The broker's sweep
/// repeats the request for as long as it fails.
async fn probe(store: Arc<Store>) {
    if let Err(error) = store.probe().await {
        tracing::warn!(%error, "could not read from the object store; the broker keeps retrying");
    }
}
