//! Stores the name of the cluster that the metadata belongs to, so that brokers of other clusters cannot
//! join.
//!
//! The records below `/admin/clusters` cannot provide the name, because every replication target has a record
//! there too.

use std::collections::BTreeSet;

use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::NamespaceName;
use magnetar_common::{cluster, layout};

use super::error::StoreError;
use super::policies::{Policies, TenantInfo};
use super::records::{PolicyChanges, Records};

/// The name of a pseudo-cluster that old Pulsar tools write next to the real clusters.
const GLOBAL: &str = "global";

/// Returns the cluster name that is stored in the metadata, or `first` if there is none yet.
pub async fn cluster_name(metadata: &SharedMetadata, first: &str) -> Result<String, StoreError> {
    let named = match cluster::name(metadata).await? {
        Some(named) => Some(named),
        None => named_by_records(metadata, first).await?,
    };
    Ok(named.unwrap_or_else(|| first.to_owned()))
}

/// Checks that the metadata belongs to the cluster `name`, and fails with `Invalid` otherwise. The first
/// broker to start stores its cluster's name.
pub(super) async fn check_name(metadata: &SharedMetadata, name: &str) -> Result<(), StoreError> {
    let mut named = cluster_name(metadata, name).await?;
    if named == name {
        // A broker of another cluster may have stored its name first.
        named = cluster::name_once(metadata, name).await?;
    }
    if named == name {
        return Ok(());
    }
    Err(StoreError::Invalid(format!(
        "the metadata store belongs to cluster {named}; start with --cluster {named}, or use the metadata \
         store of cluster {name}"
    )))
}

/// Infers the cluster of metadata that predates the stored name, from the clusters that the system tenant and
/// namespace list. Returns `None` if that cluster is `name` or no cluster exists.
async fn named_by_records(metadata: &SharedMetadata, name: &str) -> Result<Option<String>, StoreError> {
    let records = Records { metadata: metadata.clone(), changes: PolicyChanges::default() };
    let mut clusters = records.names(layout::CLUSTERS).await?;
    clusters.retain(|cluster| cluster != GLOBAL);
    let tenant = records.get::<TenantInfo>(&layout::tenant("pulsar")).await?.unwrap_or_default();
    let system =
        NamespaceName::new("pulsar", "system").map_err(|error| StoreError::Invalid(error.to_string()))?;
    let system = records.get::<Policies>(&layout::namespace(&system)).await?.unwrap_or_default();
    let made_for = system.replication_clusters.into_iter().chain(tenant.allowed_clusters);
    let made_for: BTreeSet<String> = made_for.filter(|cluster| clusters.contains(cluster)).collect();
    clusters.sort_by_key(|cluster| !made_for.contains(cluster));
    let known = |cluster: &String| made_for.is_empty() || made_for.contains(cluster);
    let is_ours = clusters.iter().any(|cluster| cluster == name && known(cluster));
    Ok(clusters.into_iter().next().filter(|_| !is_ours))
}
