//! Logs in the caller of every HTTP request and checks its permission, in front of every handler, redirect and fallback.
//!
//! Each request is a [`Session`] of its own. A read ends with its session. A change runs to its end and is written to the audit log.

use std::sync::Arc;

use axum::RequestPartsExt;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_broker_core::access::{Login, Permission, Scope, Subscriptions, audit};
use magnetar_broker_core::namespace::recording;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::peers::ORIGINAL_PRINCIPAL;
use magnetar_broker_core::session::{Payer, Permit, Renewal, Session};
use magnetar_common::identity::Credentials;
use magnetar_common::net::Link;

use super::error::{AdminError, AdminResult};
use super::extract::{Namespace, Subscription, Tenant, Topic};
use super::routes::{Need, Needs};
use super::{request_body, streaming};

/// Handlers find the [`Caller`](magnetar_broker_core::access::Caller) among the request's extensions.
pub(super) async fn check(
    State((service, needs)): State<(Arc<BrokerService>, Arc<Needs>)>,
    request: Request,
    next: Next,
) -> Response {
    let link = request.extensions().get::<Link>().cloned().unwrap_or_default();
    let mut response = pass(&service, &needs, &link, request, next).await.into_response();
    if service.access.is_on() && !link.admitted.is_given() {
        // A stranger's time would end in the middle of one of its next requests.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn pass(
    service: &Arc<BrokerService>,
    needs: &Needs,
    link: &Link,
    request: Request,
    next: Next,
) -> AdminResult<Response> {
    let (mut head, body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().cloned();
    let route = route.as_ref().map_or("", MatchedPath::as_str);
    let need = need(needs, route, &head.method);
    let call = described(&head, route);
    let admitted = admit(service, link, need, route, &mut head).await.inspect_err(|error| {
        tracing::info!(from = link.peer, call, reason = error.to_string(), "refused a call");
    })?;
    let caller = admitted.as_ref().map(|admitted| admitted.session.caller().clone()).unwrap_or_default();
    let is_read = head.method.is_safe();
    head.extensions.insert(caller.clone());
    let permit = admitted.as_ref().map(|admitted| &admitted.permit);
    let payer = match permit.and_then(Permit::produced_topic).filter(|_| need == Need::Publish) {
        Some(topic) => service.payer_of_message(topic).await,
        None => Payer::new(permit.and_then(Permit::tenant), &caller),
    };
    let handling = request_body::run_charged(service, payer, Request::from_parts(head, body), next);
    let Some(Admitted { session, permit }) = admitted else { return Ok(handling.await) };
    let response = if is_read {
        tokio::select! {
            biased;
            response = handling => response,
            ended = session.ended(Renewal::Unsupported) => return Err(ended.into()),
        }
    } else if matches!(need, Need::Login | Need::Lookup | Need::Publish | Need::Broker) {
        handling.await
    } else {
        let (response, written) = recording(handling).await;
        if !response.status().is_redirection() {
            audit::log(&caller, &link.peer, &call, response.status().as_str(), &written);
        }
        response
    };
    Ok(if service.access.is_on() { streaming::end_with_session(response, session, permit) } else { response })
}

struct Admitted {
    session: Session,
    permit: Permit,
}

fn need(needs: &Needs, route: &str, method: &Method) -> Need {
    let method = if method == Method::HEAD { &Method::GET } else { method };
    match needs.get(route).into_iter().flatten().find(|(known, _)| known == method) {
        Some((_, need)) => *need,
        // To be told that there is no such path.
        None if route.is_empty() => Need::Login,
        None => Need::Superuser,
    }
}

/// Returns `None` for a route that is open to all.
async fn admit(
    service: &Arc<BrokerService>,
    link: &Link,
    need: Need,
    route: &str,
    head: &mut Parts,
) -> AdminResult<Option<Admitted>> {
    if need == Need::Public {
        return Ok(None);
    }
    // A browser would lend its certificate, or its place in the network, to any page that it shows.
    let site = head.headers.get("sec-fetch-site");
    if !head.method.is_safe() && site.is_some_and(|site| site == "cross-site" || site == "same-site") {
        return Err(AdminError::new(
            StatusCode::FORBIDDEN,
            "pages of other sites may change nothing here; use /console/",
        ));
    }
    let original = head
        .headers
        .get(ORIGINAL_PRINCIPAL)
        .map(|role| String::from_utf8_lossy(role.as_bytes()).into_owned());
    let login = Login { credentials: Credentials::of_headers(&head.headers), original };
    let session = Session::login(service, login, link).await?;
    let permission = match permission(need, route, head).await {
        Ok(permission) => permission,
        Err(error) if service.access.is_on() => return Err(error),
        // Without authentication, the handler reports an invalid name.
        Err(_) => None,
    };
    let permit = session.permit(Vec::from_iter(permission)).await?;
    Ok(Some(Admitted { session, permit }))
}

/// Names are read by the extractors that handlers use, so that both mean the same.
async fn permission(need: Need, route: &str, head: &mut Parts) -> AdminResult<Option<Permission>> {
    Ok(Some(match need {
        Need::Public | Need::Login => return Ok(None),
        Need::Metrics => Permission::Metrics,
        Need::Superuser | Need::Broker => Permission::Superuser,
        Need::TenantAdmin => Permission::Administer(head.extract::<Tenant>().await?.0),
        Need::List => Permission::Lookup(Scope::Namespace(head.extract::<Namespace>().await?.0)),
        Need::Lookup => Permission::Lookup(scope(route, head).await?),
        Need::Produce | Need::Publish => Permission::Produce(scope(route, head).await?),
        Need::Consume if route.contains("{subscription}") => {
            let Subscription(name) = head.extract().await?;
            Permission::Consume(scope(route, head).await?, Subscriptions::Named(name))
        }
        Need::Consume => Permission::Consume(scope(route, head).await?, Subscriptions::None),
        Need::ConsumeAll => Permission::Consume(scope(route, head).await?, Subscriptions::All),
    }))
}

async fn scope(route: &str, head: &mut Parts) -> AdminResult<Scope> {
    Ok(match route.contains("{topic}") {
        true => Scope::Topic(head.extract::<Topic>().await?.0),
        false => Scope::Namespace(head.extract::<Namespace>().await?.0),
    })
}

/// For logs. A value at the end of the path, and the query, may hold a secret.
fn described(head: &Parts, route: &str) -> String {
    let (method, path) = (&head.method, head.uri.path());
    let is_forced = head.uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "force=true"));
    match path.rsplit_once('/') {
        Some((path, _)) if route.ends_with("{value}") => format!("{method} {path}/…"),
        _ if is_forced => format!("{method} {path}?force=true"),
        _ => format!("{method} {path}"),
    }
}
