//! The check point of the REST, in front of every handler, redirect and fallback; and the audit of what passes it.

use std::sync::Arc;

use axum::RequestPartsExt;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_broker_core::access::{Caller, Login, Permission, Scope, Subscriptions, audit};
use magnetar_broker_core::namespace::recording;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::peers::ORIGINAL_PRINCIPAL;
use magnetar_common::identity::Credentials;
use magnetar_common::net::Link;

use super::error::{AdminError, AdminResult};
use super::extract::{Namespace, Subscription, Tenant, Topic};
use super::routes::{Need, Needs};

/// When the caller's credentials end, in ms since 1970: an answer that is streamed must end then.
#[derive(Clone, Copy)]
pub(super) struct Expiry(pub(super) Option<u64>);

/// Handlers find the [`Caller`] and its [`Expiry`] among the request's extensions.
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
    service: &BrokerService,
    needs: &Needs,
    link: &Link,
    request: Request,
    next: Next,
) -> AdminResult<Response> {
    let (mut head, body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().cloned();
    let route = route.as_ref().map_or("", MatchedPath::as_str);
    let (need, call) = (need(needs, route, &head.method), described(&head, route));
    let caller = admit(service, link, need, route, &mut head).await.inspect_err(|error| {
        tracing::info!(from = link.peer, call, reason = error.to_string(), "refused a call");
    })?;
    let is_change =
        !head.method.is_safe() && !matches!(need, Need::Login | Need::Lookup | Need::Publish | Need::Broker);
    head.extensions.insert(caller.clone());
    let handling = next.run(Request::from_parts(head, body));
    if !is_change {
        return Ok(handling.await);
    }
    let (response, written) = recording(handling).await;
    if !response.status().is_redirection() {
        audit::log(&caller, &link.peer, &call, response.status().as_str(), &written);
    }
    Ok(response)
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

async fn admit(
    service: &BrokerService,
    link: &Link,
    need: Need,
    route: &str,
    head: &mut Parts,
) -> AdminResult<Caller> {
    if need == Need::Public {
        return Ok(Caller::default());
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
    let (caller, expires_ms) = service.access.admit(&login, link).await?;
    head.extensions.insert(Expiry(expires_ms));
    if service.access.is_on()
        && let Some(permission) = permission(need, route, head).await?
    {
        service.access.check(&caller, &permission).await?;
    }
    Ok(caller)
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
