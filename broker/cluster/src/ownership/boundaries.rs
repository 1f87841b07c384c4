//! Reads and writes the bundle boundaries of namespaces. Each namespace has one record, and every claim and
//! split is conditional on its version.
//!
//! A claim must never succeed with outdated boundaries, because a bundle that was split would then be served
//! alongside its parts.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use magnetar_broker_metadata::namespace::{ANTI_AFFINITY, Policies, StoreError};
use magnetar_common::bundles::Bundles;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of cached namespaces. The cache is cleared when it is full.
const CACHED_MAX: usize = 100_000;
/// Maximum number of attempts to read or create the boundary record. Several brokers may race to write it,
/// but more conflicts than this indicate a fault.
const ATTEMPTS: usize = 8;

/// A namespace's record below `/admin/local-policies`, which holds its bundle boundaries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct LocalPolicies {
    bundles: Bundles,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// A namespace's bundles, with the version of the record that they were read from.
#[derive(Clone, Debug)]
pub struct VersionedBundles {
    pub bundles: Bundles,
    pub(super) version: Version,
    others: BTreeMap<String, Value>,
}

impl VersionedBundles {
    /// Returns the namespace's anti-affinity group, if it has one.
    pub(super) fn anti_affinity(&self) -> Option<&str> {
        self.others.get(ANTI_AFFINITY)?.as_str()
    }
}

/// A cached view of the namespaces' bundle boundaries. An entry stays cached until [`Boundaries::forget`] is
/// called.
pub struct Boundaries {
    pub(super) metadata: SharedMetadata,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    cuts: HashMap<NamespaceName, VersionedBundles>,
    /// Number of invalidations so far. A read that overlaps an invalidation must not be cached.
    invalidations: u64,
}

impl Boundaries {
    pub fn new(metadata: SharedMetadata) -> Self {
        Self { metadata, cache: Mutex::default() }
    }

    /// Returns a namespace's bundles, from the cache if possible. A missing boundary record is created from
    /// the namespace's policies.
    #[magnetar_common::boxed]
    pub async fn get(&self, namespace: &NamespaceName) -> Result<VersionedBundles, StoreError> {
        let invalidations = {
            let cache = self.cache();
            if let Some(cut) = cache.cuts.get(namespace) {
                return Ok(cut.clone());
            }
            cache.invalidations
        };
        let cut = self.read(namespace).await?;
        let mut cache = self.cache();
        if cache.invalidations == invalidations {
            if cache.cuts.len() >= CACHED_MAX {
                cache.cuts.clear();
            }
            cache.cuts.insert(namespace.clone(), cut.clone());
        }
        Ok(cut)
    }

    /// Returns a namespace's anti-affinity group if its record is cached.
    pub(super) fn known_anti_affinity(&self, namespace: &NamespaceName) -> Option<String> {
        self.cache().cuts.get(namespace)?.anti_affinity().map(str::to_owned)
    }

    /// Reads a namespace's bundles from the metadata store, bypassing the cache.
    pub(super) async fn read(&self, namespace: &NamespaceName) -> Result<VersionedBundles, StoreError> {
        let key = layout::local_policies(namespace);
        for _ in 0..ATTEMPTS {
            if let Some(found) = self.metadata.get(&key).await? {
                let record: LocalPolicies = parse(&key, &found.bytes)?;
                let LocalPolicies { bundles, others } = record;
                return Ok(VersionedBundles { bundles, version: found.version, others });
            }
            let (bundles, version) = self.bundles_from_policies(namespace).await?;
            let record = LocalPolicies { bundles, ..LocalPolicies::default() };
            let value = json(&key, &record)?;
            // The write is conditional on the namespace's record, because a concurrent deletion of the
            // namespace would otherwise leave this record behind.
            let check = Op::Check { key: layout::namespace(namespace), expect: Expect::Version(version) };
            let put = Op::Put { key: key.clone(), value, expect: Expect::Missing, lease: None };
            match self.metadata.transact(vec![check, put]).await {
                Ok(_) | Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(format!("the bundle record of namespace {namespace}")))
    }

    /// Returns an operation that replaces the boundaries with `bundles`, on condition that the record has not
    /// changed since `cut` was read.
    pub(super) fn change(
        &self,
        namespace: &NamespaceName,
        cut: &VersionedBundles,
        bundles: &Bundles,
    ) -> Result<Op, StoreError> {
        let key = layout::local_policies(namespace);
        let record = LocalPolicies { bundles: bundles.clone(), others: cut.others.clone() };
        let value = json(&key, &record)?;
        Ok(Op::Put { key, value, expect: Expect::Version(cut.version), lease: None })
    }

    /// Invalidates a namespace's cached boundaries. The metadata watch calls this for every change of the
    /// record.
    pub fn forget(&self, namespace: &NamespaceName) {
        let mut cache = self.cache();
        cache.invalidations += 1;
        cache.cuts.remove(namespace);
    }

    pub fn metadata(&self) -> &SharedMetadata {
        &self.metadata
    }

    pub(super) fn forget_all(&self) {
        let mut cache = self.cache();
        cache.invalidations += 1;
        cache.cuts.clear();
    }

    async fn bundles_from_policies(
        &self,
        namespace: &NamespaceName,
    ) -> Result<(Bundles, Version), StoreError> {
        let key = layout::namespace(namespace);
        let missing = || StoreError::NotFound(format!("namespace {namespace}"));
        let found = self.metadata.get(&key).await?.ok_or_else(missing)?;
        Ok((parse::<Policies>(&key, &found.bytes)?.bundles, found.version))
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }
}

fn parse<T: serde::de::DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Corrupt { key: key.to_owned(), reason: error.to_string() })
}

fn json<T: Serialize>(key: &str, value: &T) -> Result<Bytes, StoreError> {
    let no_json = |error| StoreError::Invalid(format!("cannot serialize record {key} as JSON: {error}"));
    serde_json::to_vec(value).map(Bytes::from).map_err(no_json)
}
