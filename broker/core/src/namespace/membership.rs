//! The name of the cluster that the metadata belongs to. It keeps brokers of other clusters out.
//!
//! The records below `/admin/clusters` do not have it: every cluster that is replicated to has one.

use std::collections::BTreeSet;

use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::NamespaceName;
use magnetar_common::{cluster, layout};

use super::error::StoreError;
use super::policies::{Policies, TenantInfo};
use super::records::{PolicyChanges, Records};

/// Not a cluster: old tools of Pulsar write it beside the real ones.
const GLOBAL: &str = "global";

/// The name in the metadata, or `first` if there is none yet.
pub async fn cluster_name(metadata: &SharedMetadata, first: &str) -> Result<String, StoreError> {
    let named = match cluster::name(metadata).await? {
        Some(named) => Some(named),
        None => named_by_records(metadata, first).await?,
    };
    Ok(named.unwrap_or_else(|| first.to_owned()))
}

/// `Invalid`, with both names, if the metadata belongs to another cluster. The first broker gives it its name.
pub(super) async fn check_name(metadata: &SharedMetadata, name: &str) -> Result<(), StoreError> {
    let mut named = cluster_name(metadata, name).await?;
    if named == name {
        // Another broker may have been faster, and of another cluster.
        named = cluster::name_once(metadata, name).await?;
    }
    if named == name {
        return Ok(());
    }
    Err(StoreError::Invalid(format!(
        "this metadata belongs to cluster {named}; start with --cluster {named}, or name the metadata store of cluster {name}"
    )))
}

/// For metadata older than the name: another cluster that it belongs to. The records of the system's tenant and namespace name the
/// cluster that they were made for.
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
