//! Writes the initial records of a new cluster, so that clients can publish without a setup step.

use std::collections::BTreeMap;

use magnetar_common::bundles::Bundles;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_common::topic_name::{NamespaceName, SYSTEM_TENANT};

use super::broker_settings::{INSTALLED_DEFAULTS, NEW_DEFAULTS};
use super::error::StoreError;
use super::membership::check_name;
use super::policies::{ClusterData, Policies, TenantInfo};
use super::records::put;

/// The tenants of a new cluster: the default tenant and the system tenant.
const TENANTS: [&str; 2] = ["public", SYSTEM_TENANT];

/// The namespaces of a new cluster.
const NAMESPACES: [(&str, &str); 2] = [("public", "default"), (SYSTEM_TENANT, "system")];

/// Writes the cluster's record and the initial tenants and namespaces in one transaction. Changes nothing if
/// the cluster's record exists, so that deleted tenants and namespaces stay deleted. Several brokers may call
/// this concurrently. Fails with `Invalid`, and writes nothing, if the metadata belongs to another cluster.
pub async fn bootstrap(
    metadata: &SharedMetadata,
    cluster: &str,
    data: &ClusterData,
    bundles: u32,
) -> Result<(), StoreError> {
    check_name(metadata, cluster).await?;
    let key = layout::cluster(cluster);
    if metadata.get(&key).await?.is_some() {
        return Ok(());
    }
    let ops = first_records(metadata, cluster, data, bundles).await?;
    match metadata.transact(ops).await {
        Ok(_) => {
            tracing::info!(cluster, "initialized the metadata of a new cluster");
            Ok(())
        }
        // Another broker of the same cluster wrote the same records first.
        Err(MetadataError::Conflict { .. }) => Ok(()),
        Err(other) => Err(other.into()),
    }
}

async fn first_records(
    metadata: &SharedMetadata,
    cluster: &str,
    data: &ClusterData,
    bundles: u32,
) -> Result<Vec<Op>, StoreError> {
    let clusters = vec![cluster.to_owned()];
    let tenant = TenantInfo { allowed_clusters: clusters.clone(), ..TenantInfo::default() };
    let policies =
        Policies { replication_clusters: clusters, bundles: Bundles::even(bundles), ..Policies::default() };
    let mut ops = vec![put(&layout::cluster(cluster), data, Expect::Missing)?];
    ops.extend(put_if_missing(metadata, INSTALLED_DEFAULTS, &BTreeMap::from(NEW_DEFAULTS)).await?);
    for name in TENANTS {
        ops.extend(put_if_missing(metadata, &layout::tenant(name), &tenant).await?);
    }
    for (tenant, namespace) in NAMESPACES {
        let name =
            NamespaceName::new(tenant, namespace).map_err(|error| StoreError::Invalid(error.to_string()))?;
        ops.extend(put_if_missing(metadata, &layout::namespace(&name), &policies).await?);
    }
    Ok(ops)
}

/// Returns an operation that creates the record, or `None` if it exists. Tenants may already exist when
/// several clusters share their metadata.
async fn put_if_missing<T: serde::Serialize>(
    metadata: &SharedMetadata,
    key: &str,
    value: &T,
) -> Result<Option<Op>, StoreError> {
    match metadata.get(key).await? {
        Some(_) => Ok(None),
        None => put(key, value, Expect::Missing).map(Some),
    }
}
