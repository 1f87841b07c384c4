//! Serves the state of the ledgers' replicas, the switch for auto-recovery, and the acceptance of lost entries. Pulsar does
//! not have these paths.

use axum::Json;
use axum::http::StatusCode;
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::losses::{self, Census, LossError, Preview, Scope};
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::TopicName;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;
use crate::http::routes::Requirement::{Metrics, Superuser};
use crate::http::routes::{get, put};
use crate::survey::recent_replicas;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/bookies/replicas", get(Metrics, count).query(&["topic", "cached"]))
        .route(
            "/bookies/losses",
            get(Superuser, preview)
                .query(&["topic"])
                .post(Superuser, accept)
                .warning("The entries that no bookie has are given up, and readers skip them.")
                .query(&["topic", "confirm"]),
        )
        .route(
            "/bookies/recovery-pause",
            put(Superuser, pause)
                .warning("Lost replicas are not restored until the recovery is resumed.")
                .delete(Superuser, resume),
        )
}

fn unavailable(reason: impl std::fmt::Display) -> AdminError {
    AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}

/// Returns the topic that the request names. A topic that does not exist is refused, because it would look healthy.
async fn topic(node: &Node, params: &Params) -> AdminResult<Option<TopicName>> {
    let Some(name) = params.get("topic") else { return Ok(None) };
    let topic: TopicName = name.parse()?;
    let exists = node.store.topic_exists(&topic).await?
        || node.store.partitions(&topic).await?.is_some()
        || node.store.scalable(&topic).await?.is_some();
    if !exists {
        return Err(AdminError::not_found(format!("topic {topic}")));
    }
    Ok(Some(topic))
}

async fn count(service: Service, params: Params) -> AdminResult<Json<Census>> {
    let counted = match topic(&service, &params).await? {
        Some(topic) => service.replicas.count(Scope::Topic(&topic)).await,
        None if params.flag("cached") => recent_replicas(&service).await,
        None => service.replicas.count(Scope::Cluster).await,
    };
    counted.map(Json).map_err(|reason| unavailable(format!("the state of the replicas is unknown: {reason}")))
}

async fn preview(service: Service, params: Params) -> AdminResult<Json<Preview>> {
    let topic = topic(&service, &params).await?;
    let client = service.ledgers.as_ref().ok_or_else(|| unavailable("this broker has no bookies"))?;
    let preview = losses::preview(client, topic.as_ref().map_or(Scope::Cluster, Scope::Topic)).await;
    preview.map(Json).map_err(unavailable)
}

async fn accept(service: Service, params: Params) -> AdminResult<Json<Preview>> {
    let code = params.get("confirm").ok_or_else(|| {
        AdminError::precondition(
            "the query parameter confirm is required; GET of this path returns the code for it",
        )
    })?;
    let topic = topic(&service, &params).await?;
    let client = service.ledgers.as_ref().ok_or_else(|| unavailable("this broker has no bookies"))?;
    match losses::accept(
        client,
        service.tier.as_deref(),
        topic.as_ref().map_or(Scope::Cluster, Scope::Topic),
        code,
    )
    .await
    {
        Ok(accepted) => Ok(Json(accepted)),
        Err(error @ LossError::Changed) => Err(AdminError::conflict(error.to_string())),
        Err(LossError::Metadata(MetadataError::Refused(reason))) => Err(AdminError::precondition(reason)),
        Err(error) => Err(unavailable(error).with_hint("a new preview shows what is left to accept")),
    }
}

async fn pause(service: Service) -> AdminResult<NoContent> {
    losses::set_paused(&service.metadata, true).await.map_err(unavailable)?;
    Ok(NoContent)
}

async fn resume(service: Service) -> AdminResult<NoContent> {
    losses::set_paused(&service.metadata, false).await.map_err(unavailable)?;
    Ok(NoContent)
}
