//! Passes requests to the queue layer and the protocols: tunnels between brokers, and the protocols' own APIs.

use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::upgrade::OnUpgrade;
use magnetar_broker_cluster::calls::routes::TUNNEL_PATH;
use magnetar_broker_cluster::calls::upgrade;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_queue::QueueLayer;
use magnetar_common::net::http::Takeover;
use magnetar_common::net::{Link, Stream};

use crate::http::error::{AdminError, AdminResult};
use crate::http::routes::{Routes, for_brokers};
use crate::{BODY_BYTES_MAX, Service};

type TunnelServer = Box<dyn FnOnce(Stream) -> BoxFuture<'static, ()> + Send>;

pub(crate) fn routes() -> Routes {
    Routes::new().route(TUNNEL_PATH, for_brokers(Method::POST, open_tunnel))
}

async fn open_tunnel(service: Service, request: Request) -> AdminResult<Response> {
    let (mut head, _) = request.into_parts();
    let (Some(name), Some(connection), Some(takeover)) = (
        head.headers.remove(header::UPGRADE),
        head.extensions.remove::<OnUpgrade>(),
        head.extensions.remove::<Takeover>(),
    ) else {
        return Err(AdminError::bad_request("this path is for brokers, and needs an Upgrade header"));
    };
    let serve_tunnel = server_of_tunnel(&service, &name);
    let serve_tunnel =
        serve_tunnel.ok_or_else(|| AdminError::precondition("the protocol is off at this broker"))?;
    let peer = head.extensions.remove::<Link>().unwrap_or_default().peer;
    let serve = async move {
        if let Ok(connection) = connection.await {
            serve_tunnel(upgrade::stream(connection, peer)).await;
        }
    };
    takeover.set(serve.boxed());
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "upgrade")], [(header::UPGRADE, name)])
        .into_response())
}

/// Returns the function that serves a tunnel of this name, unless its queue layer or its protocol is off.
fn server_of_tunnel(service: &Arc<BrokerService>, name: &HeaderValue) -> Option<TunnelServer> {
    let queues = QueueLayer::of(service);
    if *name == magnetar_broker_queue::TUNNEL && queues.is_on() {
        return Some(Box::new(move |stream| queues.serve_tunnel(stream).boxed()));
    }
    let protocol =
        service.protocols.iter().find(|protocol| *name == protocol.name() && protocol.http().is_some());
    let protocol = Arc::clone(protocol?);
    let service = Arc::clone(service);
    Some(Box::new(move |stream| match protocol.http() {
        Some(http) => http.serve_tunnel(&service, stream),
        None => std::future::ready(()).boxed(),
    }))
}

/// Serves a path for which the admin API has no route.
pub(crate) async fn fallback(service: Service, request: Request) -> AdminResult<Response> {
    let mut apis = service.protocols.iter().filter_map(|protocol| protocol.http()?.api());
    let path = request.uri().path();
    let api = apis.find(|api| api.prefixes().iter().any(|prefix| path.starts_with(prefix)));
    if api.is_none() && !path.starts_with(magnetar_broker_registry::PREFIX) {
        return Err(AdminError::not_found("this admin API path").with_hint(
            "admin API paths begin with /admin/v2/, the console is at /console/, and a schema registry at \
             /schema-registry/TENANT/NAMESPACE",
        ));
    }
    let (head, body) = request.into_parts();
    let caller = head.extensions.get::<Caller>().cloned().expect("the guard has authenticated the request");
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|_| {
        AdminError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is larger than {BODY_BYTES_MAX} bytes"),
        )
    })?;
    let request = Request::from_parts(head, body);
    Ok(match api {
        Some(api) => api.serve(&service, caller, request).await,
        None => magnetar_broker_registry::serve(&service, &caller, request).await,
    })
}
