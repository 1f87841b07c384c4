//! Generates the OpenAPI description of the REST API from its routes.
//!
//! The description has every path with its methods, parameters, permission and errors. It does not describe the fields
//! of the bodies, which are those of Pulsar's admin API.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::Method;
use axum::{Extension, Json};
use magnetar_broker_core::access::rules::Operation::{Read, Write};
use magnetar_broker_topic::policies::POLICIES;
use serde_json::{Value, json};

use super::routes::{Operation, Requirement, Requirements};
use super::websocket;

pub(super) const PATH: &str = "/admin/v2/openapi.json";

/// The query parameters that are `true` or `false`.
const FLAGS: [&str; 15] = [
    "applied",
    "authoritative",
    "checkAllowAutoCreation",
    "excludeConsumers",
    "excludePublishers",
    "follow",
    "force",
    "hex",
    "includeSystemTopic",
    "local",
    "metadata",
    "migrated",
    "perPartition",
    "unload",
    "whole",
];

/// The parameters that are whole numbers.
const NUMBERS: [&str; 18] = [
    "age_ms",
    "coordinator",
    "number",
    "coordinatorId",
    "count",
    "cut",
    "entry",
    "last",
    "ledger",
    "limit",
    "messagePosition",
    "n",
    "offset",
    "pageBytes",
    "partition",
    "seconds",
    "unix_ms",
    "version",
];

pub(super) async fn serve(Extension(routes): Extension<Arc<Requirements>>) -> Json<Value> {
    Json(describe(&routes))
}

fn describe(routes: &Requirements) -> Value {
    let mut paths = BTreeMap::<&str, BTreeMap<String, Value>>::new();
    for (path, operations) in routes {
        for known in operations.iter().filter(|known| is_described(path, known)) {
            paths
                .entry(path)
                .or_default()
                .insert(known.method.as_str().to_lowercase(), operation(path, known));
        }
    }
    let reason = json!({ "type": "string", "description": "The cause of the error, and what to do next." });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Magnetar REST API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The bodies of requests and responses are those of Apache Pulsar's admin API.",
        },
        "paths": paths,
        "components": {
            "schemas": { "Error": { "type": "object", "required": ["reason"], "properties": { "reason": reason } } },
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
                "password": { "type": "http", "scheme": "basic" },
            },
        },
    })
}

/// Leaves out the calls between brokers, the WebSockets, and Pulsar's features that only return an error.
fn is_described(path: &str, known: &Operation) -> bool {
    known.requirement != Requirement::Broker
        && !path.starts_with(websocket::PREFIX)
        && !known.handler.contains("::unsupported::")
}

fn operation(path: &str, known: &Operation) -> Value {
    let in_path = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = in_path
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": schema(path, name) }));
    let in_query =
        known.query.iter().map(|name| json!({ "name": name, "in": "query", "schema": schema(path, name) }));
    let words = Vec::from_iter(
        path.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty()),
    );
    let error = |description: &str| json!({ "description": description, "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Error" } } } });
    let mut handler = known.handler.split("::").skip(1).filter(|part| !part.starts_with('{'));
    let group = handler.next().filter(|group| *group != "all_routes").unwrap_or("status").replace('_', " ");
    let mut operation = json!({
        "operationId": format!("{}_{}{}", known.method.as_str().to_lowercase(), words.join("_"), if path.ends_with('/') { "_" } else { "" }),
        "tags": [group],
        "description": permission(known.requirement),
        "parameters": Vec::from_iter(in_path.chain(in_query)),
        "security": if known.requirement == Requirement::Public { json!([]) } else { json!([{ "token": [] }, { "password": [] }, {}]) },
        "responses": {
            "2XX": { "description": "The request has succeeded. Status 204 has no body." },
            "307": { "description": "Another broker serves the request. Repeat it at the URL in the Location header." },
            "4XX": error("The request is invalid, is not permitted, or does not fit the current state."),
            "501": error("Magnetar does not have this feature of Pulsar."),
            "502": error("Another broker did not respond. The request can be retried."),
            "503": error("The metadata store, the bookies or the topic are unavailable. The request can be retried."),
        },
    });
    if known.method != Method::GET && known.arguments.contains("extract::Body") {
        operation["requestBody"] = json!({ "content": { "application/json": { "schema": {} } } });
    }
    operation
}

fn schema(path: &str, name: &str) -> Value {
    match name {
        "tenant" => json!({ "type": "string", "minLength": 1, "examples": ["public"] }),
        "namespace" => json!({ "type": "string", "minLength": 1, "examples": ["default"] }),
        "policy" if path.contains("{namespace}") => {
            let names = POLICIES.iter().map(|policy| {
                if path.contains("{topic}") { policy.topic_path } else { policy.namespace_path }
            });
            json!({ "type": "string", "enum": Vec::from_iter(names.filter(|name| !name.is_empty())) })
        }
        _ if FLAGS.contains(&name) => json!({ "type": "boolean" }),
        _ if NUMBERS.contains(&name) => json!({ "type": "integer" }),
        _ => json!({ "type": "string", "minLength": 1 }),
    }
}

fn permission(requirement: Requirement) -> &'static str {
    match requirement {
        Requirement::Public => "This needs no authentication.",
        Requirement::Login => "This needs any authenticated role.",
        Requirement::Metrics => "This needs a superuser or a metrics role.",
        Requirement::Lookup => "This needs the produce or the consume permission.",
        Requirement::List => "This needs the produce or the consume permission on the namespace.",
        Requirement::Produce | Requirement::Publish => "This needs the produce permission.",
        Requirement::Consume => "This needs the consume permission.",
        Requirement::ConsumeAll => "This needs the consume permission for all subscriptions.",
        Requirement::Schema(Read) => {
            "This needs the produce or the consume permission, or a rule for the schema."
        }
        Requirement::Schema(Write) => "This needs the produce permission, or a rule for the schema.",
        Requirement::Schema(_) => "This needs an administrator of the tenant, or a rule for the schema.",
        Requirement::TenantAdmin => "This needs an administrator of the tenant.",
        Requirement::AnyAdmin => "This concerns only the tenants that the caller administers.",
        Requirement::Superuser | Requirement::Broker => "This needs a superuser.",
    }
}
