//! Routes the requests of Confluent's REST API, which lie below `/schema-registry/TENANT/NAMESPACE`.

mod settings;
mod subjects;

use std::collections::HashMap;
use std::time::Duration;

use axum::extract::Query;
use axum::http::request::Parts;
use axum::http::{Request, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::{Caller, Permission, audit};
use magnetar_broker_metadata::namespace::recording;
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, decode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::{Code, Outcome};
use crate::registry::{Registry, last_id};

pub const PREFIX: &str = "/schema-registry/";

const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// Time for which a request waits for a starting broker, or for its turn. It is below the timeouts of clients.
const WAIT_MAX: Duration = Duration::from_secs(20);

enum Answer {
    Json(Value),
    /// The text of a schema, without any quoting.
    Text(String),
}

struct Call<'a> {
    registry: Registry<'a>,
    query: HashMap<String, String>,
    body: Bytes,
}

/// Serves a request below [`PREFIX`] for a caller that has logged in.
pub async fn serve(service: &BrokerService, caller: &Caller, request: Request<Bytes>) -> Response {
    let (head, body) = request.into_parts();
    let (outcome, written) = recording(Box::pin(route(service, caller, &head, body))).await;
    let headers = [(header::CONTENT_TYPE, CONTENT_TYPE), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    let response = match outcome {
        Ok(Answer::Json(value)) => (headers, value.to_string()).into_response(),
        Ok(Answer::Text(text)) => (headers, text).into_response(),
        Err(error) => {
            let body =
                json!({ "error_code": error.code as u16, "message": error.message, "reason": error.message });
            (error.code.status(), headers, body.to_string()).into_response()
        }
    };
    // Serializers register their schemas at every start, which is routine.
    if matches!(head.method.as_str(), "PUT" | "DELETE") {
        let peer = head.extensions.get::<Link>().map_or("", |link| &link.peer);
        audit::log(
            caller,
            peer,
            &format!("{} {}", head.method, head.uri),
            response.status().as_str(),
            &written,
        );
    }
    response
}

async fn route(service: &BrokerService, caller: &Caller, head: &Parts, body: Bytes) -> Outcome<Answer> {
    let unknown = || {
        Code::UnknownPath.because(format_args!(
            "There is no such path. A registry's URL ends with {PREFIX}TENANT/NAMESPACE."
        ))
    };
    let segments = head.uri.path()[PREFIX.len()..].split('/').filter(|segment| !segment.is_empty());
    // A plus sign stands for itself in a path.
    let segments =
        Option::<Vec<String>>::from_iter(segments.map(|segment| decode(&segment.replace('+', "%2B"))));
    let segments = segments.ok_or_else(unknown)?;
    let [tenant, local, path @ ..] = &Vec::from_iter(segments.iter().map(String::as_str))[..] else {
        return Err(unknown());
    };
    let namespace = NamespaceName::new(tenant, local).map_err(|_| unknown())?;
    let loaded = within(&service.clock, WAIT_MAX, service.records.loaded()).await;
    loaded
        .ok_or_else(|| Code::Store.because("The broker is still reading its schemas; retry the request."))?;
    service.access.check(caller, &Permission::Enter(namespace.clone())).await?;
    // Only a request with a schema takes memory and time.
    let mut _turn = None;
    if head.method == "POST" {
        let turn = within(&service.clock, WAIT_MAX, service.searches.wait_for_turn(tenant, PREFIX)).await;
        let reason = "The tenant sends more schemas than the broker can process; retry the request.";
        _turn = Some(turn.ok_or_else(|| Code::TooManyRequests.because(reason))?);
    }
    if last_id(service, &namespace) == 0 && service.store.namespace(&namespace).await?.is_none() {
        return Err(Code::UnknownPath.because(format_args!(
            "Namespace {namespace} does not exist. A registry's URL ends with {PREFIX}TENANT/NAMESPACE."
        )));
    }
    let Query(query) =
        Query::try_from_uri(&head.uri).map_err(|error| Code::BadRequest.because(error.body_text()))?;
    let call = Call { registry: Registry { service, namespace: &namespace, caller }, query, body };
    let method = head.method.as_str();
    Ok(Answer::Json(match (method, path) {
        ("GET" | "POST", []) => json!({}),
        ("GET", ["contexts"]) => json!(["."]),
        ("GET", ["v1", "metadata", "id"]) => {
            let cluster = &service.config.cluster;
            json!({ "scope": { "path": [], "clusters": { "kafka-cluster": cluster, "schema-registry-cluster": namespace.as_str() } } })
        }
        ("GET", ["schemas", "types"]) => json!(["JSON", "PROTOBUF", "AVRO"]),
        ("GET", ["schemas"]) => call.list_schemas().await?,
        ("GET", ["schemas", "ids", id]) => call.show_schema(id).await?,
        ("GET", ["schemas", "ids", id, "schema"]) => return Ok(text_of(call.show_schema(id).await?)),
        ("GET", ["schemas", "ids", id, "subjects"]) => call.list_users(id, false).await?,
        ("GET", ["schemas", "ids", id, "versions"]) => call.list_users(id, true).await?,
        ("GET", ["subjects"]) => call.list_subjects().await?,
        ("POST", ["subjects", name]) => call.look_up(name).await?,
        ("DELETE", ["subjects", name]) => call.delete(name, None).await?,
        ("GET", ["subjects", name, "versions"]) => call.list_versions(name).await?,
        ("POST", ["subjects", name, "versions"]) => call.register(name).await?,
        ("GET", ["subjects", name, "versions", version]) => call.show_version(name, version).await?,
        ("DELETE", ["subjects", name, "versions", version]) => call.delete(name, Some(version)).await?,
        ("GET", ["subjects", name, "versions", version, "schema"]) => {
            return Ok(text_of(call.show_version(name, version).await?));
        }
        ("GET", ["subjects", name, "versions", version, "referencedby"]) => {
            call.list_referrers(name, version).await?
        }
        ("POST", ["compatibility", "subjects", name, "versions"]) => call.test(name, None).await?,
        ("POST", ["compatibility", "subjects", name, "versions", version]) => {
            call.test(name, Some(version)).await?
        }
        ("GET" | "PUT" | "DELETE", ["config", name @ ..]) if name.len() < 2 => {
            call.level(method, name.first().copied()).await?
        }
        ("GET" | "PUT" | "DELETE", ["mode", name @ ..]) if name.len() < 2 => {
            call.mode(method, name.first().copied()).await?
        }
        _ => return Err(unknown()),
    }))
}

fn text_of(shown: Value) -> Answer {
    Answer::Text(shown["schema"].as_str().unwrap_or_default().into())
}

impl Call<'_> {
    fn flag(&self, name: &str) -> bool {
        self.query.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn json<T: DeserializeOwned>(&self, code: Code) -> Outcome<T> {
        let body = self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.body);
        serde_json::from_slice(body)
            .map_err(|error| code.because(format_args!("The request's body is invalid: {error}")))
    }

    /// Returns the part of a list that `offset` and `limit` select.
    fn page<T>(&self, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        let number = |name| self.query.get(name).and_then(|text| text.parse().ok());
        items.into_iter().skip(number("offset").unwrap_or(0)).take(number("limit").unwrap_or(usize::MAX))
    }
}
