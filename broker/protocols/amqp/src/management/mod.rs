//! Serves the part of RabbitMQ's management API that its command-line tool, autoscalers and migrations need.
//!
//! The broker's HTTP port authenticates each request and passes it here. Changes go through [`Host`], so they follow the
//! same rules and permissions as those of an AMQP client.

mod administration;
mod bindings;
mod connections;
mod definitions;
mod health;
mod imported_file;
mod imported_settings;
mod importing;
mod listing;
mod messages;
mod moving;
mod objects;
mod policies;
mod routes;
mod rows;
mod users;
mod views;

use axum::Json;
use axum::extract::Query;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_broker_queue::names;
use magnetar_common::net::Link;
use magnetar_common::topic_name::NamespaceName;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::listing::Listing;
pub use self::routes::management_routes;
use crate::Amqp;
use crate::exception::{Code, Exception};
use crate::host::{Host, if_found};

pub(crate) const PREFIX: &str = "/api/";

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
    let query = Query::try_from_uri(&head.uri).map(|Query(pairs)| pairs).unwrap_or_default();
    let peer = head.extensions.get::<Link>().map(|link| link.peer.clone()).unwrap_or_default();
    let call = Call { amqp, home: names::home_namespace(&caller), caller, peer, query, body };
    // The server leaves out the body of the answer to HEAD.
    let method = if head.method == "HEAD" { "GET" } else { head.method.as_str() };
    let answered = routes::dispatch(&call, method, head.uri.path()).await;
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

impl Call {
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
        Host::new(&self.amqp, namespace, &self.caller, &self.peer, None)
    }

    fn named_host(&self, name: &str) -> Result<Host, Exception> {
        let namespace = names::namespace_of(name, &self.home);
        let namespace = namespace.ok_or_else(|| Code::NotFound.because(format_args!("no vhost '{name}'")))?;
        let mut host = self.host_of(namespace);
        host.access.named_as = Some(name.into());
        Ok(host)
    }

    async fn host(&self, name: &str) -> Result<Host, Exception> {
        let host = self.named_host(name)?;
        host.check(Permission::Enter(host.namespace.clone())).await?;
        self.amqp.layer.check_namespace(&host.namespace).await?;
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
                && if_found(self.amqp.layer.check_namespace(&namespace).await)?.is_some()
            {
                hosts.push(self.host_of(namespace));
            }
        }
        Ok(hosts)
    }
}
