//! Authenticates and authorizes every HTTP request before any handler, redirect or fallback runs.
//!
//! Each request has its own [`Session`]. A read is cancelled when its session ends. A modifying request runs
//! to completion and is written to the audit log.

use std::sync::Arc;

use axum::RequestPartsExt;
use axum::extract::{MatchedPath, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use magnetar_broker_cluster::calls::http::ORIGINAL_PRINCIPAL;
use magnetar_broker_cluster::fitness::Stance;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Payer, Permit, Renewal, Session};
use magnetar_broker_core::state_topic::StateTopic;
use magnetar_broker_core::transactions::is_state_topic;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{
    Login, ORIGINAL_DETAILS, Object, Permission, Scope, Subscriptions, audit,
};
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_broker_metadata::namespace::recording;
use magnetar_common::identity::Credentials;
use magnetar_common::net::Link;
use parking_lot::Mutex;

use crate::cluster::fitness;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Namespace, Subscription, Tenant, Topic};
use crate::http::routes::{Requirement, Requirements};
use crate::http::steps::Handling;
use crate::http::{cross_site, request_body, streaming};
use crate::plan::Planning;
use crate::websocket;

/// Authenticates and authorizes a request, then runs it. Adds the
/// [`Caller`](magnetar_broker_metadata::access::Caller) to the request's extensions for the handlers.
#[magnetar_common::boxed]
pub(crate) async fn check(
    service: Arc<BrokerService>,
    requirements: Arc<Requirements>,
    request: Request,
    next: Handling,
) -> Response {
    let link = request.extensions().get::<Link>().cloned().unwrap_or_default();
    let mut response = authorize_and_run(&service, &requirements, &link, request, next).await.into_response();
    if response.status().is_client_error() || response.status().is_server_error() {
        service.meters.count_error("http", response.status());
    }
    if service.access.is_on() && !link.admitted.is_triggered() {
        // The connection is still unauthenticated, so its login deadline could otherwise close it in the
        // middle of a later request.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn authorize_and_run(
    service: &Arc<BrokerService>,
    requirements: &Requirements,
    link: &Link,
    request: Request,
    next: Handling,
) -> AdminResult<Response> {
    let (mut head, body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().cloned();
    let route = route.as_ref().map_or("", MatchedPath::as_str);
    let requirement = requirement(requirements, route, &head.method);
    let admitted = admit(service, link, requirement, route, &mut head).await;
    let admitted = admitted.inspect_err(|error| {
        let call = describe_request(&head, route);
        tracing::info!(from = link.peer, call, reason = error.to_string(), "rejected an HTTP request");
    })?;
    let caller = admitted.as_ref().map(|admitted| admitted.session.caller().clone()).unwrap_or_default();
    let is_read = head.method.is_safe() || head.extensions.get::<Planning>().is_some();
    head.extensions.insert(caller.clone());
    if let Some(admitted) = admitted.as_ref().filter(|_| route.starts_with(websocket::PREFIX)) {
        head.extensions.insert(admitted.clone());
    }
    // A person who publishes from the console is audited, unlike an application.
    let is_from_console = head.headers.contains_key(cross_site::SCRIPT_HEADER);
    let is_routine = match requirement {
        Requirement::Publish => !is_from_console,
        Requirement::Login if publishes_to_exchange(&head) => !is_from_console,
        Requirement::Schema(operation) => operation == Operation::Read,
        other => matches!(other, Requirement::Login | Requirement::Lookup | Requirement::Broker),
    };
    let audited_call = (!is_read && !is_routine).then(|| describe_request(&head, route));
    let handling = if request_body::is_small(&body) {
        next.run(Request::from_parts(head, body))
    } else {
        let permit = admitted.as_ref().map(|admitted| &admitted.permit);
        let produced =
            permit.and_then(Permit::produced_topic).filter(|_| requirement == Requirement::Publish);
        let payer = match produced {
            Some(topic) => service.sessions.payer_of_message(topic).await,
            None => Payer::new(permit.and_then(Permit::tenant), &caller),
        };
        request_body::run_charged(service, payer, Request::from_parts(head, body), next)
    };
    let Some(Admitted { session, permit }) = admitted else { return Ok(handling.await) };
    let response = if is_read {
        tokio::select! {
            biased;
            response = handling => response,
            ended = session.ended(Renewal::Unsupported) => return Err(ended.into()),
        }
    } else if let Some(call) = audited_call {
        let (response, written) = recording(handling).await;
        if !response.status().is_redirection() {
            audit::log(&caller, &link.peer, &call, response.status().as_str(), &written);
        }
        response
    } else {
        handling.await
    };
    Ok(streaming::end_with_session(response, session, permit))
}

/// Returns whether the request publishes through RabbitMQ's management API, which audits its other changes itself.
fn publishes_to_exchange(head: &Parts) -> bool {
    let path = head.uri.path();
    head.method == Method::POST && path.starts_with("/api/exchanges/") && path.ends_with("/publish")
}

/// A request extension that lasts as long as the request's connection. It keeps the latest session, so that an idle
/// connection counts against the limits of its role or tenant.
#[derive(Clone, Default)]
pub struct LatestSession(Arc<Mutex<Option<Session>>>);

/// The session of a request, and its permit. The request to open a WebSocket has them in its extensions.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) session: Session,
    permit: Permit,
}

fn requirement(requirements: &Requirements, route: &str, method: &Method) -> Requirement {
    let method = if method == Method::HEAD { &Method::GET } else { method };
    match requirements.get(route).into_iter().flatten().find(|known| known.method == method) {
        Some(known) => known.requirement,
        // No route matched. Any authenticated client may learn that the path does not exist.
        None if route.is_empty() => Requirement::Login,
        None => Requirement::Superuser,
    }
}

/// Authenticates the caller and checks the permission that the route requires. Returns `None` for a public
/// route.
async fn admit(
    service: &Arc<BrokerService>,
    link: &Link,
    requirement: Requirement,
    route: &str,
    head: &mut Parts,
) -> AdminResult<Option<Admitted>> {
    if requirement == Requirement::Public {
        return Ok(None);
    }
    // A browser would let any web page use its client certificate or network access, so cross-site changes
    // are rejected (CSRF).
    if !head.method.is_safe() && cross_site::is_cross_site(&head.headers) {
        return Err(AdminError::new(
            StatusCode::FORBIDDEN,
            "cross-site requests may not make changes; use the console at /console/",
        ));
    }
    let original = head
        .headers
        .get(ORIGINAL_PRINCIPAL)
        .map(|role| String::from_utf8_lossy(role.as_bytes()).into_owned());
    let token = if route.starts_with(websocket::PREFIX) { websocket::token(head) } else { None };
    let login =
        Login { credentials: token.unwrap_or_else(|| Credentials::of_headers(&head.headers)), original };
    let connection = head.extensions.get::<LatestSession>().cloned().unwrap_or_default();
    let earlier = connection.0.lock().clone();
    let details = head.headers.get(ORIGINAL_DETAILS).map(HeaderValue::as_bytes);
    let session = Session::login_after(earlier.as_ref(), &service.sessions, login, details, link).await?;
    *connection.0.lock() = Some(session.clone());
    // Such a broker cannot learn of a revocation, and other brokers would carry its requests out. Flags name the other roles.
    let is_by_stored_permission =
        requirement != Requirement::Metrics && !service.access.is_superuser(session.caller());
    if service.access.is_on() && is_by_stored_permission {
        fitness::fail_if_aside(service, &[Stance::Closed])?;
    }
    let permission = match permission(requirement, route, head).await {
        Ok(permission) => permission,
        Err(error) if service.access.is_on() => return Err(error),
        // Without authentication, the handler reports an invalid name.
        Err(_) => None,
    };
    let permit = session.permit(Vec::from_iter(permission)).await?;
    check_brokers_topic(route, head).await?;
    Ok(Some(Admitted { session, permit }))
}

/// Rejects the changes that would make a topic of the brokers unusable, or lose the state of a coordinator.
async fn check_brokers_topic(route: &str, head: &mut Parts) -> AdminResult<()> {
    let is_harmless = ["/unload", "/compaction", "/trim"].iter().any(|verb| route.ends_with(verb));
    if head.method.is_safe() || is_harmless || !route.contains("{topic}") {
        return Ok(());
    }
    let disables =
        head.method != Method::DELETE && (route.ends_with("/partitions") || route.ends_with("/terminate"));
    let harms_groups = disables || route.ends_with("/truncate");
    match head.extract::<Topic>().await {
        Ok(Topic(topic)) if is_state_topic(&topic) => Err(AdminError::precondition(format!(
            "{topic} stores the state of transactions; it can only be unloaded, compacted and trimmed"
        ))),
        Ok(Topic(topic)) if StateTopic::KAFKA_GROUPS.contains(&topic) && harms_groups => {
            Err(AdminError::precondition(format!(
                "{topic} stores the Kafka groups; it cannot be partitioned, terminated or truncated"
            )))
        }
        Ok(Topic(topic)) if is_internal(&topic) && disables => Err(AdminError::precondition(format!(
            "{topic} is internal to the brokers; it cannot be partitioned or terminated"
        ))),
        _ => Ok(()),
    }
}

/// Returns the permission that a request requires. Names are parsed with the same extractors as in the
/// handlers, so that both refer to the same resource.
async fn permission(
    requirement: Requirement,
    route: &str,
    head: &mut Parts,
) -> AdminResult<Option<Permission>> {
    // These routes show no message, so the administrators of an internal topic keep them.
    let is_diagnosis = route.ends_with("/why") || route.ends_with("/subscriptions");
    if is_diagnosis
        && requirement == Requirement::Consume
        && let Scope::Topic(topic) = scope(route, head).await?
        && is_internal(&topic)
    {
        return Ok(Some(Permission::Lookup(Scope::Topic(topic))));
    }
    Ok(Some(match requirement {
        Requirement::Public | Requirement::Login | Requirement::AnyAdmin => return Ok(None),
        Requirement::Metrics => Permission::Metrics,
        Requirement::Superuser | Requirement::Broker => Permission::Superuser,
        Requirement::TenantAdmin => Permission::Administer(head.extract::<Tenant>().await?.0),
        Requirement::Schema(operation) => {
            Object::Schema(head.extract::<Topic>().await?.0).permission(operation)
        }
        Requirement::List => Permission::Lookup(Scope::Namespace(head.extract::<Namespace>().await?.0)),
        Requirement::Lookup => match scope(route, head).await? {
            // Every authenticated role may find the transaction coordinators.
            Scope::Topic(topic)
                if is_state_topic(&topic)
                    && (route.starts_with("/lookup/") || route.ends_with("/partitions")) =>
            {
                return Ok(None);
            }
            scope => Permission::Lookup(scope),
        },
        Requirement::Produce | Requirement::Publish => Permission::Produce(scope(route, head).await?),
        Requirement::Consume if route.contains("{subscription}") => {
            let Subscription(name) = head.extract().await?;
            Permission::Consume(scope(route, head).await?, Subscriptions::Named(name))
        }
        Requirement::Consume => Permission::Consume(scope(route, head).await?, Subscriptions::None),
        Requirement::ConsumeAll => Permission::Consume(scope(route, head).await?, Subscriptions::All),
    }))
}

async fn scope(route: &str, head: &mut Parts) -> AdminResult<Scope> {
    Ok(if route.contains("{topic}") {
        Scope::Topic(head.extract::<Topic>().await?.0)
    } else {
        Scope::Namespace(head.extract::<Namespace>().await?.0)
    })
}

/// Describes a request for the logs. Omits the query (except `force=true`) and a trailing `{value}` segment,
/// because they may contain a secret.
fn describe_request(head: &Parts, route: &str) -> String {
    let method = &head.method;
    let path = head.uri.path();
    let is_forced = head.uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "force=true"));
    match path.rsplit_once('/') {
        Some((path, _)) if route.ends_with("{value}") => format!("{method} {path}/…"),
        _ if is_forced => format!("{method} {path}?force=true"),
        _ => format!("{method} {path}"),
    }
}
