//! Stores the cluster's format version, which limits what its servers may write.
//!
//! A cluster of the previous release keeps its version until an operator finalises the upgrade, so that release can still
//! read everything. A feature that needs a new format gets a constant here, and calls [`require`] before it writes. An
//! older cluster goes through the [migration](crate::migration). The version never decreases.
//! `docs/operate/upgrading.md` lists the versions.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::metadata::{Expect, MetadataError, Op, SharedMetadata, Watch};

const KEY: &str = "/magnetar/format-version";

/// The name under which a server's registration has the newest format version that the server supports.
pub const PROPERTY: &str = "magnetar.format";

/// A set of formats for stored data. Each version includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct FormatVersion(u32);

impl FormatVersion {
    /// The version of a cluster that has stored none, and of a server that announces none.
    pub const FIRST: Self = Self(1);
    /// The version of the previous release, once it is finalised. No server of this release runs with a lower one.
    pub const PREVIOUS: Self = Self(5);
    /// The version that adds XA transactions, and the JMS destinations that have a log of their own.
    pub const WHOLE_JMS: Self = Self(6);
    /// The version in which a large cursor writes only its changes.
    pub const CURSOR_CHANGES: Self = Self(6);
    /// The version in which a backup refers to the images of earlier backups.
    pub const SHARED_IMAGES: Self = Self(6);
    /// The version whose transaction coordinators can verify a join without a write.
    pub const JOIN_AFTER: Self = Self(6);
    /// The version in which a tenant or a namespace can name a pool.
    pub const POOLS: Self = Self(6);
    /// The version in which brokers record the monthly usage of namespaces.
    pub const USAGE: Self = Self(6);
    /// The version in which groups and transactions can have more than 16 coordinators.
    pub const MORE_COORDINATORS: Self = Self(6);
    /// The version in which a bookie stores the common end of several entries once.
    pub const SHARED_TAILS: Self = Self(6);
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::WHOLE_JMS;

    /// Returns the version as a number.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Returns the reason if this release cannot work in a cluster with this version.
    pub fn check_supported(self) -> Result<(), String> {
        if self > Self::NEWEST {
            return Err(format!(
                "the cluster has format version {self}, but this release supports only versions up to {}; run a newer \
                 release, because a finalised upgrade cannot be rolled back",
                Self::NEWEST
            ));
        }
        Ok(())
    }

    /// Returns the version that a server supports, from the [`PROPERTY`] of its registration.
    pub fn announced(property: Option<&String>) -> Self {
        property.and_then(|text| text.parse().ok()).map_or(Self::FIRST, Self)
    }
}

impl fmt::Display for FormatVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the cluster's format version.
pub async fn read(store: &SharedMetadata) -> Result<FormatVersion, MetadataError> {
    read_for_update(store).await.map(|(version, _)| version)
}

pub(crate) async fn read_for_update(
    store: &SharedMetadata,
) -> Result<(FormatVersion, Expect), MetadataError> {
    let Some(found) = store.get(KEY).await? else { return Ok((FormatVersion::FIRST, Expect::Missing)) };
    match serde_json::from_slice(&found.bytes) {
        Ok(version) if version >= FormatVersion::FIRST => Ok((version, Expect::Version(found.version))),
        _ => Err(MetadataError::Corrupt(format!(
            "the value of {KEY} is not a format version; write the cluster's version back, or {} if it is unknown",
            FormatVersion::NEWEST
        ))),
    }
}

/// Returns a watch that has an event whenever the version may have changed.
pub fn changes(store: &SharedMetadata) -> Watch {
    store.watch(KEY)
}

/// Fails with `Refused` unless the cluster has at least the version that `feature` needs.
pub async fn require(
    store: &SharedMetadata,
    needed: FormatVersion,
    feature: &str,
) -> Result<(), MetadataError> {
    let version = read(store).await?;
    if version < needed {
        return Err(MetadataError::Refused(format!(
            "{feature} needs format version {needed}, but the cluster has version {version}; upgrade every server and \
             run `magnetar admin upgrade finalize`, after which the upgrade cannot be rolled back"
        )));
    }
    Ok(())
}

/// Raises the cluster's version to the newest one. The caller must have checked that every server supports it.
pub async fn finalize(store: &SharedMetadata) -> Result<(), MetadataError> {
    loop {
        let (version, expect) = read_for_update(store).await?;
        if version >= FormatVersion::NEWEST {
            return Ok(());
        }
        match store.transact(vec![put_newest(expect)]).await {
            Err(MetadataError::Conflict { .. }) => {}
            outcome => return outcome.map(drop),
        }
    }
}

pub(crate) fn put_newest(expect: Expect) -> Op {
    Op::Put { key: KEY.into(), value: FormatVersion::NEWEST.to_string().into(), expect, lease: None }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cluster;
    use crate::metadata::MemoryStore;
    use crate::random::OsRandom;

    async fn store_with(key: Option<&str>, value: &'static str) -> SharedMetadata {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        if let Some(key) = key {
            store.put(key, value.into(), Expect::Missing).await.unwrap();
        }
        store
    }

    #[tokio::test]
    async fn a_new_cluster_starts_at_the_newest_version() {
        let store = store_with(None, "").await;
        cluster::initialize(&store, &OsRandom).await.unwrap();
        assert_eq!(read(&store).await.unwrap(), FormatVersion::NEWEST);
    }

    #[tokio::test]
    async fn a_feature_is_refused_until_its_version_is_finalised() {
        let store = store_with(Some(KEY), "4").await;
        let refusal = require(&store, FormatVersion::NEWEST, "a feature").await.unwrap_err();
        assert!(refusal.to_string().contains("upgrade finalize"), "{refusal}");
        finalize(&store).await.unwrap();
        require(&store, FormatVersion::NEWEST, "a feature").await.unwrap();
    }

    #[tokio::test]
    async fn a_newer_or_unreadable_version_stops_a_start_and_is_never_lowered() {
        for value in ["1000", "damaged"] {
            let store = store_with(Some(KEY), value).await;
            assert!(cluster::initialize(&store, &OsRandom).await.is_err());
            _ = finalize(&store).await;
            assert_eq!(store.get(KEY).await.unwrap().unwrap().bytes, value);
        }
    }
}
