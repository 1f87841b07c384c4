//! Serves `/clusters/{cluster}/failureDomains`: groups of brokers that are likely to fail together. The
//! namespaces of an anti-affinity group are spread over these domains.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::isolation::FailureDomain;
use magnetar_common::layout;
use serde::Deserialize;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody};
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new().route("/clusters/{cluster}/failureDomains", get(Superuser, list)).route(
        "/clusters/{cluster}/failureDomains/{domain}",
        get(Superuser, read).post(Superuser, write).delete(Superuser, remove),
    )
}

#[derive(Deserialize)]
struct DomainPath {
    cluster: String,
    domain: String,
}

impl DomainPath {
    fn key(&self) -> String {
        format!("{}/{}", layout::failure_domains(&self.cluster), self.domain)
    }

    fn description(&self) -> String {
        format!("failure domain {} of cluster {}", self.domain, self.cluster)
    }
}

async fn all(node: &Node, cluster: &str) -> AdminResult<BTreeMap<String, FailureDomain>> {
    node.store.check_clusters(&[cluster.to_owned()]).await?;
    Ok(node.store.failure_domains(cluster).await?)
}

async fn list(
    service: Service,
    InPath(cluster): InPath<String>,
) -> AdminResult<Json<BTreeMap<String, FailureDomain>>> {
    Ok(Json(all(&service, &cluster).await?))
}

async fn read(service: Service, InPath(path): InPath<DomainPath>) -> AdminResult<Json<FailureDomain>> {
    let found = all(&service, &path.cluster).await?.remove(&path.domain);
    found.map(Json).ok_or_else(|| AdminError::not_found(path.description()))
}

/// Creates or replaces a failure domain. Returns 409 if one of its brokers is already in another domain.
async fn write(
    service: Service,
    InPath(path): InPath<DomainPath>,
    body: JsonBody<FailureDomain>,
) -> AdminResult<NoContent> {
    let wanted = body.json()?;
    service.store.check_clusters(std::slice::from_ref(&path.cluster)).await?;
    match service.store.set_failure_domain(&path.cluster, &path.domain, &wanted).await? {
        Ok(()) => Ok(NoContent),
        Err(taken) => Err(AdminError::conflict(format!(
            "broker {} is already in failure domain {}",
            taken.broker, taken.domain
        ))),
    }
}

async fn remove(service: Service, InPath(path): InPath<DomainPath>) -> AdminResult<NoContent> {
    service.store.delete_setting(&path.key(), &path.description()).await?;
    Ok(NoContent)
}
