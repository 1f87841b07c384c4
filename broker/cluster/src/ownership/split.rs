//! Splits a bundle without closing any topic. Both parts stay with the same owner.

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::NamespaceName;

use super::cluster::Cluster;
use super::release::BundleError;
use super::table::State;

/// The rule for choosing the boundary at which a bundle is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitAt {
    /// The midpoint of the bundle's hash range.
    Middle,
    /// The hash that divides the bundle's loaded topics equally.
    TopicCount,
    /// An explicit boundary hash.
    Hash(u32),
}

impl SplitAt {
    /// Returns the boundary at which to split `range`, or `None` if the range is too narrow. `hashes` are the
    /// hashes of the bundle's loaded topics.
    pub fn boundary(self, range: BundleRange, mut hashes: Vec<u32>) -> Option<u32> {
        match self {
            SplitAt::Middle => range.midpoint(),
            SplitAt::Hash(hash) => Some(hash),
            SplitAt::TopicCount => {
                hashes.sort_unstable();
                let median = hashes.get(hashes.len() / 2).copied();
                // The midpoint is used if the topics offer no usable median.
                median.filter(|hash| *hash > range.low()).or_else(|| range.midpoint())
            }
        }
    }
}

impl Cluster {
    /// Splits a bundle that this broker serves, and returns the two parts. Boundaries and ownership records
    /// change in one transaction, so every hash always has exactly one owner.
    pub async fn split(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
        at: SplitAt,
    ) -> Result<[BundleRange; 2], BundleError> {
        let bundle = (namespace.clone(), range);
        let name = format!("{namespace}/{range}");
        let hashes = self.topics().map_or(Vec::new(), |topics| topics.hashes(namespace, range));
        let at = at.boundary(range, hashes).ok_or_else(|| BundleError::NoSuchBoundary(name.clone()))?;
        // The parts are locked too, because their ownership records exist before this broker's table lists
        // them.
        let _locks = self.lock_for_split(&bundle, at).await;
        if self.table.state(&bundle) != Some(State::Serving) {
            return Err(BundleError::NotHere(name));
        }
        let lease = self.lease()?;
        let cut = self.boundaries.read(namespace).await?;
        if !cut.bundles.has(range) {
            return Err(BundleError::Unknown(range, namespace.clone()));
        }
        let after = cut.bundles.split(range, at).ok_or(BundleError::NoSuchBoundary(name))?;
        let parts = [after.of_hash(range.low()), after.of_hash(at)];
        let own = |range| Op::Put {
            key: layout::bundle_owner(namespace, range),
            value: self.owner_json.clone(),
            expect: Expect::Missing,
            lease: Some(lease),
        };
        let whole = layout::bundle_owner(namespace, range);
        let found = self.metadata.get(&whole).await.map_err(StoreError::from)?;
        let Some(found) = found.filter(|found| found.lease == Some(lease)) else {
            return Err(StoreError::Contended(format!("bundle {namespace}/{range}")).into());
        };
        let ops = vec![
            self.boundaries.change(namespace, &cut, &after)?,
            Op::Delete { key: whole, expect: Expect::Version(found.version) },
            own(parts[0]),
            own(parts[1]),
        ];
        let claimed = parts.map(|part| (namespace.clone(), part));
        let outcome = self.transact_claims(&claimed, ops).await;
        self.boundaries.forget(namespace);
        match outcome {
            Ok(()) => {}
            // The response was lost, but the stored boundaries show that the split was applied.
            Err(MetadataError::Unavailable(_))
                if self.boundaries.read(namespace).await.is_ok_and(|now| now.bundles.has(parts[1])) => {}
            Err(error) => return Err(StoreError::from(error).into()),
        }
        self.table.split(&bundle, &parts);
        tracing::info!(%namespace, %range, boundary = format!("{at:#010x}"), "split the bundle");
        Ok(parts)
    }
}
