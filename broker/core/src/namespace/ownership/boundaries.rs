//! Where namespaces are cut into bundles: a record a namespace, whose version every claim and split is conditional on.
//!
//! A claim must never succeed with outdated boundaries: a bundle that was split would be served beside its parts.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use magnetar_common::bundles::Bundles;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::super::error::StoreError;
use super::super::local_policies::ANTI_AFFINITY;
use super::super::policies::Policies;

/// Namespaces remembered; beyond it all are read again.
const REMEMBERED_MAX: usize = 100_000;
/// Several brokers may cut or create at the same moment; more rounds than this mean that something else is wrong.
const ATTEMPTS: usize = 8;

/// The record below `/admin/local-policies`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct LocalPolicies {
    bundles: Bundles,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// A namespace's bundles as of a version of their record.
#[derive(Clone, Debug)]
pub struct Cut {
    pub bundles: Bundles,
    pub(super) version: Version,
    others: BTreeMap<String, Value>,
}

impl Cut {
    /// The group whose namespaces are to be served apart from each other.
    pub(super) fn anti_affinity(&self) -> Option<&str> {
        self.others.get(ANTI_AFFINITY)?.as_str()
    }
}

/// Reads and changes boundaries. What was read is remembered until [`Boundaries::forget`] is called.
pub struct Boundaries {
    pub(in crate::namespace) metadata: SharedMetadata,
    remembered: Mutex<Remembered>,
}

#[derive(Default)]
struct Remembered {
    cuts: HashMap<NamespaceName, Cut>,
    /// Rises whenever something is forgotten: what was read before that must not be remembered.
    forgotten: u64,
}

impl Boundaries {
    pub fn new(metadata: SharedMetadata) -> Self {
        Self { metadata, remembered: Mutex::default() }
    }

    /// The bundles. A namespace that has only its policies gets the record that they ask for.
    pub async fn get(&self, namespace: &NamespaceName) -> Result<Cut, StoreError> {
        let forgotten = {
            let remembered = self.remembered();
            if let Some(cut) = remembered.cuts.get(namespace) {
                return Ok(cut.clone());
            }
            remembered.forgotten
        };
        let cut = self.read(namespace).await?;
        let mut remembered = self.remembered();
        if remembered.forgotten == forgotten {
            if remembered.cuts.len() >= REMEMBERED_MAX {
                remembered.cuts.clear();
            }
            remembered.cuts.insert(namespace.clone(), cut.clone());
        }
        Ok(cut)
    }

    /// The anti-affinity group of a namespace that was asked for lately.
    pub(super) fn known_anti_affinity(&self, namespace: &NamespaceName) -> Option<String> {
        self.remembered().cuts.get(namespace)?.anti_affinity().map(str::to_owned)
    }

    /// The bundles as stored now.
    pub(super) async fn read(&self, namespace: &NamespaceName) -> Result<Cut, StoreError> {
        let key = layout::local_policies(namespace);
        for _ in 0..ATTEMPTS {
            if let Some(found) = self.metadata.get(&key).await? {
                let record: LocalPolicies = parse(&key, &found.bytes)?;
                let LocalPolicies { bundles, others } = record;
                return Ok(Cut { bundles, version: found.version, others });
            }
            let (bundles, version) = self.wanted(namespace).await?;
            let record = LocalPolicies { bundles, ..LocalPolicies::default() };
            let value = json(&key, &record)?;
            // Conditional: beside a deletion of the namespace the record would stay for ever.
            let check = Op::Check { key: layout::namespace(namespace), expect: Expect::Version(version) };
            let put = Op::Put { key: key.clone(), value, expect: Expect::Missing, lease: None };
            match self.metadata.transact(vec![check, put]).await {
                Ok(_) | Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(format!("the bundles of namespace {namespace}")))
    }

    /// The write that replaces `cut`, if it has not changed meanwhile.
    pub(super) fn change(
        &self,
        namespace: &NamespaceName,
        cut: &Cut,
        bundles: &Bundles,
    ) -> Result<Op, StoreError> {
        let key = layout::local_policies(namespace);
        let record = LocalPolicies { bundles: bundles.clone(), others: cut.others.clone() };
        let value = json(&key, &record)?;
        Ok(Op::Put { key, value, expect: Expect::Version(cut.version), lease: None })
    }

    /// Has it read again. Called for every change of the record that the watch tells.
    pub(in crate::namespace) fn forget(&self, namespace: &NamespaceName) {
        let mut remembered = self.remembered();
        remembered.forgotten += 1;
        remembered.cuts.remove(namespace);
    }

    pub(super) fn forget_all(&self) {
        let mut remembered = self.remembered();
        remembered.forgotten += 1;
        remembered.cuts.clear();
    }

    async fn wanted(&self, namespace: &NamespaceName) -> Result<(Bundles, Version), StoreError> {
        let key = layout::namespace(namespace);
        let missing = || StoreError::NotFound(format!("namespace {namespace}"));
        let found = self.metadata.get(&key).await?.ok_or_else(missing)?;
        Ok((parse::<Policies>(&key, &found.bytes)?.bundles, found.version))
    }

    fn remembered(&self) -> MutexGuard<'_, Remembered> {
        self.remembered.lock()
    }
}

fn parse<T: serde::de::DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Corrupt { key: key.to_owned(), reason: error.to_string() })
}

fn json<T: Serialize>(key: &str, value: &T) -> Result<Bytes, StoreError> {
    let no_json = |error| StoreError::Invalid(format!("record {key} has no JSON form: {error}"));
    serde_json::to_vec(value).map(Bytes::from).map_err(no_json)
}
