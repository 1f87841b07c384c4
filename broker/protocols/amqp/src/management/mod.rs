//! Serves the part of RabbitMQ's management API that its command-line tool, autoscalers and migrations need.
//!
//! The broker's HTTP port authenticates each request and passes it here. Changes go through [`Host`], so they follow the
//! same rules and permissions as those of an AMQP client.

mod administration;
mod bindings;
mod connections;
mod definitions;
mod health;
mod imported_settings;
mod importing;
mod listing;
mod messages;
mod moving;
mod objects;
mod policies;
mod rows;
mod users;
mod views;

use axum::Json;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, decode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::listing::Listing;
use crate::exception::{Code, Exception};
use crate::host::{Host, if_found};
use crate::topology::Destination;
use crate::{Amqp, names};

pub(crate) const PREFIX: &str = "/api/";

/// The method and the path pattern of each route. Another request never reaches a handler, so the conformance suite can
/// rely on this list.
pub const MANAGEMENT_ROUTES: &[(&str, &str)] = &[
    ("GET", "overview"),
    ("GET", "whoami"),
    ("GET", "cluster-name"),
    ("GET", "health/checks/alarms"),
    ("GET", "health/checks/local-alarms"),
    ("GET", "health/checks/is-in-service"),
    ("GET", "health/checks/ready-to-serve-clients"),
    ("GET", "health/checks/virtual-hosts"),
    ("GET", "health/checks/metadata-store/initialized"),
    ("GET", "health/checks/metadata-store/initialized/with-data"),
    ("GET", "health/checks/node-is-quorum-critical"),
    ("GET", "health/checks/port-listener/{key}"),
    ("GET", "health/checks/protocol-listener/{key}"),
    ("GET", "healthchecks/node"),
    ("GET", "aliveness-test/{vhost}"),
    ("GET", "vhosts"),
    ("GET", "vhosts/{vhost}"),
    ("PUT", "vhosts/{vhost}"),
    ("DELETE", "vhosts/{vhost}"),
    ("GET", "users"),
    ("GET", "users/{user}"),
    ("PUT", "users/{user}"),
    ("DELETE", "users/{user}"),
    ("GET", "users/{user}/permissions"),
    ("GET", "permissions"),
    ("GET", "vhosts/{vhost}/permissions"),
    ("GET", "topic-permissions"),
    ("GET", "users/{user}/topic-permissions"),
    ("GET", "vhosts/{vhost}/topic-permissions"),
    ("GET", "permissions/{vhost}/{user}"),
    ("PUT", "permissions/{vhost}/{user}"),
    ("DELETE", "permissions/{vhost}/{user}"),
    ("GET", "policies"),
    ("GET", "policies/{vhost}"),
    ("GET", "policies/{vhost}/{key}"),
    ("PUT", "policies/{vhost}/{key}"),
    ("DELETE", "policies/{vhost}/{key}"),
    ("GET", "operator-policies"),
    ("GET", "operator-policies/{vhost}"),
    ("GET", "operator-policies/{vhost}/{key}"),
    ("PUT", "operator-policies/{vhost}/{key}"),
    ("DELETE", "operator-policies/{vhost}/{key}"),
    ("GET", "vhost-limits"),
    ("GET", "vhost-limits/{vhost}"),
    ("PUT", "vhost-limits/{vhost}/{key}"),
    ("DELETE", "vhost-limits/{vhost}/{key}"),
    ("GET", "connections"),
    ("GET", "vhosts/{vhost}/connections"),
    ("GET", "connections/{connection}"),
    ("DELETE", "connections/{connection}"),
    ("GET", "definitions"),
    ("POST", "definitions"),
    ("GET", "definitions/{vhost}"),
    ("POST", "definitions/{vhost}"),
    ("GET", "queues"),
    ("GET", "queues/{vhost}"),
    ("GET", "queues/{vhost}/{queue}"),
    ("PUT", "queues/{vhost}/{queue}"),
    ("DELETE", "queues/{vhost}/{queue}"),
    ("DELETE", "queues/{vhost}/{queue}/contents"),
    ("POST", "queues/{vhost}/{queue}/get"),
    ("POST", "queues/{vhost}/{queue}/move"),
    ("GET", "queues/{vhost}/{queue}/bindings"),
    ("GET", "exchanges"),
    ("GET", "exchanges/{vhost}"),
    ("GET", "exchanges/{vhost}/{exchange}"),
    ("PUT", "exchanges/{vhost}/{exchange}"),
    ("DELETE", "exchanges/{vhost}/{exchange}"),
    ("POST", "exchanges/{vhost}/{exchange}/publish"),
    ("GET", "exchanges/{vhost}/{exchange}/route"),
    ("GET", "exchanges/{vhost}/{exchange}/bindings/source"),
    ("GET", "exchanges/{vhost}/{exchange}/bindings/destination"),
    ("GET", "bindings"),
    ("GET", "bindings/{vhost}"),
    ("GET", "bindings/{vhost}/e/{exchange}/q/{queue}"),
    ("POST", "bindings/{vhost}/e/{exchange}/q/{queue}"),
    ("GET", "bindings/{vhost}/e/{exchange}/q/{queue}/{key}"),
    ("DELETE", "bindings/{vhost}/e/{exchange}/q/{queue}/{key}"),
    ("GET", "bindings/{vhost}/e/{exchange}/e/{exchange}"),
    ("POST", "bindings/{vhost}/e/{exchange}/e/{exchange}"),
    ("GET", "bindings/{vhost}/e/{exchange}/e/{exchange}/{key}"),
    ("DELETE", "bindings/{vhost}/e/{exchange}/e/{exchange}/{key}"),
];

/// The result of a request that has succeeded.
enum Answer {
    Json(Value),
    Listed(Listing),
    /// A health check has failed for this reason.
    Unhealthy(String),
    /// The request has created something, or has found it as it should be.
    Done {
        is_created: bool,
    },
    /// The request has created something that has this relative address.
    CreatedAt(String),
    /// The path exists, but only for these other methods.
    OtherMethods(String),
}

type Answered = Result<Answer, Exception>;

struct Call {
    amqp: Amqp,
    caller: Caller,
    /// The namespace that the caller knows as the virtual host `/`.
    home: NamespaceName,
    peer: String,
    query: Vec<(String, String)>,
    body: Bytes,
}

pub(crate) async fn serve(amqp: Amqp, caller: Caller, request: Request<Bytes>) -> Response {
    let (head, body) = request.into_parts();
    let pairs = head.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let query = pairs.filter_map(|(name, value)| decode(name).zip(decode(value))).collect();
    let peer = head.extensions.get::<Link>().map(|link| link.peer.clone()).unwrap_or_default();
    // In a path, unlike in a query, a plus sign stands for itself.
    let parts = head.uri.path()[PREFIX.len()..].trim_end_matches('/').split('/');
    let parts = Vec::from_iter(parts.map(|part| decode(&part.replace('+', "%2B")).unwrap_or_default()));
    let call = Call { amqp, home: names::home_namespace(&caller), caller, peer, query, body };
    // The server leaves out the body of the answer to HEAD.
    let method = if head.method == "HEAD" { "GET" } else { head.method.as_str() };
    let answered = call.route(method, &Vec::from_iter(parts.iter().map(String::as_str))).await;
    let mut response = response_to(method, answered);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn response_to(method: &str, answered: Answered) -> Response {
    match answered {
        Ok(Answer::Json(value)) => Json(value).into_response(),
        Ok(Answer::Listed(listing)) => listing.into_response(),
        Ok(Answer::Unhealthy(reason)) => {
            (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "status": "failed", "reason": reason })))
                .into_response()
        }
        Ok(Answer::Done { is_created: true }) => StatusCode::CREATED.into_response(),
        Ok(Answer::Done { is_created: false }) => StatusCode::NO_CONTENT.into_response(),
        Ok(Answer::CreatedAt(location)) => {
            (StatusCode::CREATED, [(header::LOCATION, location)]).into_response()
        }
        Ok(Answer::OtherMethods(methods)) => {
            (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, methods)]).into_response()
        }
        Err(exception) => {
            let (status, error) = match exception.code {
                // RabbitMQ has another name for a missing object that an operation needs.
                Code::NotFound if matches!(method, "POST" | "PUT") => (StatusCode::NOT_FOUND, "not_found"),
                Code::NotFound => (StatusCode::NOT_FOUND, "Object Not Found"),
                Code::AccessRefused => (StatusCode::FORBIDDEN, "not_authorised"),
                Code::InternalError => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
                _ => (StatusCode::BAD_REQUEST, "bad_request"),
            };
            (status, Json(json!({ "error": error, "reason": exception.reason }))).into_response()
        }
    }
}

/// Returns the name of an exchange in a path, where the default exchange needs one too.
fn exchange_name(name: &str) -> &str {
    if name == "amq.default" { "" } else { name }
}

fn fits(pattern: &str, path: &[&str]) -> bool {
    let parts = pattern.split('/');
    parts.clone().count() == path.len()
        && parts.zip(path).all(|(part, given)| part.starts_with('{') || part == *given)
}

fn unknown_route() -> Exception {
    Code::NotFound.because(
        "Magnetar does not have this part of RabbitMQ's management API; see the manual's page on AMQP",
    )
}

impl Call {
    async fn route(&self, method: &str, path: &[&str]) -> Answered {
        let fitting = MANAGEMENT_ROUTES.iter().filter(|(_, pattern)| fits(pattern, path));
        let methods = Vec::from_iter(fitting.map(|(known, _)| *known));
        if methods.is_empty() {
            return Err(unknown_route());
        }
        if !methods.contains(&method) {
            return Ok(Answer::OtherMethods(methods.join(", ")));
        }
        let destination = |kind: &str, name: &str| {
            if kind == "q" { Destination::Queue(name.into()) } else { Destination::Exchange(name.into()) }
        };
        match (method, path) {
            ("GET", ["overview"]) => self.overview().await,
            ("GET", ["whoami"]) => self.whoami().await,
            ("GET", ["cluster-name"]) => {
                Ok(Answer::Json(json!({ "name": self.amqp.service.config.cluster })))
            }
            ("GET", ["health", "checks", check @ ..]) => Ok(self.check_health(check).await),
            ("GET", ["healthchecks", "node"]) => Ok(self.check_health(&["alarms"]).await),
            ("GET", ["aliveness-test", host]) => {
                self.host(host).await?;
                Ok(self.check_health(&["is-in-service"]).await)
            }
            ("GET", ["vhosts"]) => self.list_virtual_hosts().await,
            ("GET", ["vhosts", host]) => {
                Ok(Answer::Json(views::virtual_host(&self.listable_host(host).await?)))
            }
            ("PUT", ["vhosts", host]) => self.put_virtual_host(host).await,
            ("GET", ["definitions", host @ ..]) if host.len() < 2 => self.export(host.first().copied()).await,
            ("POST", ["definitions", host @ ..]) if host.len() < 2 => {
                self.import(host.first().copied()).await
            }
            ("GET", ["queues", host @ ..]) if host.len() < 2 => self.list_queues(host.first().copied()).await,
            ("GET", ["exchanges", host @ ..]) if host.len() < 2 => {
                self.list_exchanges(host.first().copied()).await
            }
            ("GET", ["bindings", host @ ..]) if host.len() < 2 => {
                self.list_bindings(host.first().copied(), None, None).await
            }
            ("GET", ["queues", host, name]) => self.show_queue(host, name).await,
            ("PUT", ["queues", host, name]) => {
                objects::declare_queue(&self.host(host).await?, name, self.json()?).await
            }
            ("DELETE", ["queues", host, name]) => self.delete_queue(host, name).await,
            ("DELETE", ["queues", host, name, "contents"]) => self.purge(host, name).await,
            ("POST", ["queues", host, name, "get"]) => self.get_messages(host, name).await,
            ("POST", ["queues", host, name, "move"]) => Box::pin(self.move_messages(host, name)).await,
            ("GET", ["exchanges", host, name, "route"]) => self.show_route(host, exchange_name(name)).await,
            ("GET", ["queues", host, name, "bindings"]) => {
                self.list_bindings(Some(host), None, Some(destination("q", name))).await
            }
            ("GET", ["exchanges", host, name]) => {
                let host = self.listable_host(host).await?;
                let exchange = host.exchange(exchange_name(name)).await?;
                Ok(Answer::Json(views::with_policies(
                    views::exchange(&host, &exchange.record),
                    &exchange.policies,
                )))
            }
            ("PUT", ["exchanges", host, name]) => {
                objects::declare_exchange(&self.host(host).await?, name, self.json()?).await
            }
            ("DELETE", ["exchanges", host, name]) => {
                let host = self.host(host).await?;
                let existed = host.delete_exchange(exchange_name(name), self.flag("if-unused")).await?;
                existed
                    .then_some(Answer::Done { is_created: false })
                    .ok_or_else(|| names::not_found("exchange", name, &host.namespace))
            }
            ("POST", ["exchanges", host, name, "publish"]) => self.publish(host, exchange_name(name)).await,
            ("GET", ["exchanges", host, name, "bindings", "source"]) => {
                self.list_bindings(Some(host), Some(exchange_name(name)), None).await
            }
            ("GET", ["exchanges", host, name, "bindings", "destination"]) => {
                self.list_bindings(Some(host), None, Some(destination("e", name))).await
            }
            ("GET", ["bindings", host, "e", source, kind @ ("q" | "e"), name]) => {
                self.list_bindings(Some(host), Some(exchange_name(source)), Some(destination(kind, name)))
                    .await
            }
            ("POST", ["bindings", host, "e", source, kind @ ("q" | "e"), name]) => {
                self.create_binding(host, exchange_name(source), &destination(kind, name)).await
            }
            ("GET", ["bindings", host, "e", source, kind @ ("q" | "e"), name, key]) => {
                self.show_binding(host, source, &destination(kind, name), key).await
            }
            ("DELETE", ["bindings", host, "e", source, kind @ ("q" | "e"), name, key]) => {
                self.delete_binding(host, source, &destination(kind, name), key).await
            }
            _ => Box::pin(self.administer(method, path)).await,
        }
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }

    fn flag(&self, name: &str) -> bool {
        self.parameter(name) == Some("true")
    }

    /// Parses the body. An empty one counts as an empty object, and a byte order mark is ignored.
    fn json<T: DeserializeOwned>(&self) -> Result<T, Exception> {
        let body = self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.body);
        // The parser would also read a list as the fields of an object, in their order.
        if body.trim_ascii_start().starts_with(b"[") {
            return Err(Code::PreconditionFailed.because("the body must be a JSON object"));
        }
        let parsed = serde_json::from_slice(if body.is_empty() { b"{}" } else { body });
        parsed.map_err(|error| {
            Code::PreconditionFailed
                .because(format_args!("the body is not the expected JSON in UTF-8: {error}"))
        })
    }

    /// Starts a listing. The tenant of the hosts pays for it, or the caller's role if they have several.
    fn listing(&self, hosts: &[Host], start: &str) -> Listing {
        let account = match hosts {
            [first, others @ ..]
                if others.iter().all(|host| host.namespace.tenant() == first.namespace.tenant()) =>
            {
                self.amqp.account_of(&first.namespace)
            }
            _ => self.amqp.service.accounts.of_role(self.caller.principal()),
        };
        Listing::new(&account, start)
    }

    fn host_of(&self, namespace: NamespaceName) -> Host {
        Host {
            amqp: self.amqp.clone(),
            namespace,
            caller: self.caller.clone(),
            peer: self.peer.clone(),
            connection: None,
            named_as: None,
        }
    }

    fn named_host(&self, name: &str) -> Result<Host, Exception> {
        let namespace = names::namespace_of(name, &self.home);
        let namespace = namespace.ok_or_else(|| Code::NotFound.because(format_args!("no vhost '{name}'")))?;
        Ok(Host { named_as: Some(name.into()), ..self.host_of(namespace) })
    }

    async fn host(&self, name: &str) -> Result<Host, Exception> {
        let host = self.named_host(name)?;
        host.check(Permission::Enter(host.namespace.clone())).await?;
        self.amqp.check_virtual_host(&host.namespace).await?;
        Ok(host)
    }

    /// Returns a virtual host whose exchanges and queues the caller may list.
    async fn listable_host(&self, name: &str) -> Result<Host, Exception> {
        let host = self.host(name).await?;
        host.check_member().await?;
        Ok(host)
    }

    /// Returns the named virtual host like [`Self::member`], or else all that the caller may list.
    async fn members(&self, name: Option<&str>) -> Result<Vec<Host>, Exception> {
        if let Some(name) = name {
            return Ok(vec![self.listable_host(name).await?]);
        }
        let mut hosts = Vec::new();
        for namespace in self.amqp.service.store.all_namespaces().await? {
            let listing = Permission::Lookup(Scope::Namespace(namespace.clone()));
            if self.amqp.service.access.allows(&self.caller, &listing).await?
                && if_found(self.amqp.check_virtual_host(&namespace).await)?.is_some()
            {
                hosts.push(self.host_of(namespace));
            }
        }
        Ok(hosts)
    }
}
