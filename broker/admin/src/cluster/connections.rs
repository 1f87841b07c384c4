//! Lists the connections of all protocols, and closes one.

use axum::Extension;
use axum::http::Method;
use axum::response::NoContent;
use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_core::clients::ConnectionView;
use magnetar_broker_metadata::access::Caller;

use crate::http::error::AdminResult;
use crate::http::extract::{InPath, Params};
use crate::http::responses::Collected;
use crate::http::routes::Requirement::AnyAdmin;
use crate::http::routes::{delete, for_brokers, get};
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/connections", get(AnyAdmin, list).query(&["user", "protocol"]))
        .route("/connections/{connection}", delete(AnyAdmin, close))
        .route("/broker-stats/connections/{connection}", for_brokers(Method::DELETE, close_own))
}

async fn list(
    service: Service,
    Extension(caller): Extension<Caller>,
    params: Params,
) -> AdminResult<Collected<Gathered<ConnectionView>>> {
    let mut connections = service.clients.connections_for(&caller).await?;
    if let Some(user) = params.get("user") {
        connections.items.retain(|connection| connection.user.as_deref() == Some(user));
    }
    if let Some(protocol) = params.get("protocol") {
        connections.items.retain(|connection| connection.protocol.eq_ignore_ascii_case(protocol));
    }
    Ok(connections.into())
}

async fn close(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(id): InPath<String>,
) -> AdminResult<NoContent> {
    service.clients.close_connection(&caller, &id).await?;
    Ok(NoContent)
}

async fn close_own(service: Service, InPath(id): InPath<String>) -> NoContent {
    service.clients.close_own_connection(&id);
    NoContent
}
