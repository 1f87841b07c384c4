//! Serves `/clusters`, which manages cluster records and their peer lists.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_maintenance::secrets;
use magnetar_broker_metadata::namespace::ClusterData;
use magnetar_common::layout;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::http::error::{AdminError, AdminResult, not_implemented};
use crate::http::extract::{InPath, JsonBody, OptionalBody, Params};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::{Login, Superuser};
use crate::http::routes::get;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/clusters", get(Login, list))
        .route(
            "/clusters/{cluster}",
            get(Superuser, read).put(Superuser, create).post(Superuser, update).delete(Superuser, remove),
        )
        .route("/clusters/{cluster}/peers", get(Superuser, peers).post(Superuser, set_peers))
        .route(
            "/clusters/{cluster}/migrate",
            get(Superuser, migration).post(Superuser, migrate).query(&["migrated"]),
        )
}

async fn list(service: Service) -> AdminResult<Json<Vec<String>>> {
    Ok(Json(service.store.clusters().await?))
}

async fn read(service: Service, InPath(name): InPath<String>) -> AdminResult<Json<ClusterData>> {
    let found = service.store.cluster(&name).await?;
    let mut record = found.ok_or_else(|| AdminError::not_found(format!("cluster {name}")))?;
    // A secret that cannot be decrypted is shown as it is stored, so that the record can still be changed.
    _ = secrets::open_cluster(&service.config.secret_keys, &mut record);
    Ok(Json(record))
}

async fn sealed(service: &Service, mut record: ClusterData) -> AdminResult<ClusterData> {
    if let Some(key) = secrets::key_in_use(service) {
        secrets::seal_cluster(&service.config.secret_keys, key, &mut record);
    }
    Ok(record)
}

async fn create(
    service: Service,
    InPath(name): InPath<String>,
    body: JsonBody<ClusterData>,
) -> AdminResult<NoContent> {
    service.store.create_cluster(&name, &sealed(&service, body.json()?).await?).await?;
    Ok(NoContent)
}

async fn update(
    service: Service,
    InPath(name): InPath<String>,
    body: JsonBody<ClusterData>,
) -> AdminResult<NoContent> {
    service.store.update_cluster(&name, sealed(&service, body.json()?).await?).await?;
    Ok(NoContent)
}

/// The property of a cluster record that lists its peer clusters.
const PEERS: &str = "peerClusterNames";

/// Returns a cluster's peers: the clusters to which clients are redirected if their namespace is served there
/// instead of here.
async fn peers(service: Service, InPath(name): InPath<String>) -> AdminResult<JsonOf<Vec<String>>> {
    let Json(mut cluster) = read(service, InPath(name)).await?;
    Ok(JsonOf::new(cluster.others.remove(PEERS).filter(Value::is_array).unwrap_or_else(|| json!([]))))
}

async fn set_peers(
    service: Service,
    InPath(name): InPath<String>,
    body: OptionalBody<Vec<String>>,
) -> AdminResult<NoContent> {
    let mut names: Vec<String> = body.json()?.unwrap_or_default();
    names.retain(|name| !name.is_empty());
    if names.contains(&name) {
        return Err(AdminError::precondition(format!("cluster {name} cannot be its own peer")));
    }
    service.store.check_clusters(&names).await?;
    service.store.set_cluster_property(&name, PEERS, names.into()).await?;
    Ok(NoContent)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Migration {
    migrated: bool,
    migrated_cluster_url: Option<String>,
}

async fn migration(service: Service, InPath(name): InPath<String>) -> AdminResult<Json<Migration>> {
    service.store.check_clusters(&[name]).await?;
    Ok(Json(Migration { migrated: false, migrated_cluster_url: None }))
}

async fn migrate(service: Service, InPath(name): InPath<String>, params: Params) -> AdminResult<NoContent> {
    service.store.check_clusters(&[name]).await?;
    if params.flag("migrated") { Err(not_implemented("migration between clusters")) } else { Ok(NoContent) }
}

async fn remove(service: Service, InPath(name): InPath<String>) -> AdminResult<NoContent> {
    if name == service.config.cluster {
        return Err(AdminError::precondition(format!(
            "cluster {name} cannot be deleted, because this broker belongs to it"
        )));
    }
    if !service.store.isolation(&name).await?.is_empty() {
        return Err(AdminError::precondition(format!(
            "cluster {name} has isolation policies; delete them first"
        )));
    }
    // The failure domains are deleted too; otherwise a new cluster with the same name would inherit them.
    for domain in service.store.failure_domains(&name).await?.into_keys() {
        let key = format!("{}/{domain}", layout::failure_domains(&name));
        service.store.delete_setting(&key, &format!("failure domain {domain}")).await?;
    }
    service.store.delete_cluster(&name).await?;
    Ok(NoContent)
}
