//! Generates the OpenAPI description of the REST API from its routes.
//!
//! The description has every path with its methods, parameters, permission, bodies and errors. This module must never
//! list a path or a field itself: [`signature`] derives the bodies from the types of the handlers.

mod signature;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::{Extension, Json};
use magnetar_broker_metadata::access::rules::Operation::{Read, Write};
use magnetar_broker_topic::policies::POLICIES;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, ReplaceBoolSchemas};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use self::signature::Content;
pub(crate) use self::signature::{Described, Signature};
use crate::http::routes::{Operation, Requirement, Requirements};

pub(crate) const PATH: &str = "/admin/v2/openapi.json";

const SUCCEEDED: &str = "The request has succeeded.";

/// The query parameters that are `true` or `false`.
const FLAGS: &[&str] = &[
    "allClusters",
    "applied",
    "authoritative",
    "cached",
    "checkAllowAutoCreation",
    "dryRun",
    "excludeConsumers",
    "excludePublishers",
    "follow",
    "force",
    "hex",
    "includeSystemTopic",
    "inherited",
    "local",
    "metadata",
    "migrated",
    "perPartition",
    "unload",
    "whole",
];

/// The parameters that are whole numbers.
const NUMBERS: &[&str] = &[
    "age_ms",
    "bucketCount",
    "coordinator",
    "coordinatorId",
    "count",
    "cut",
    "entry",
    "intervalSeconds",
    "keep",
    "keepSeconds",
    "last",
    "ledger",
    "limit",
    "messagePosition",
    "n",
    "number",
    "numInitialSegments",
    "offset",
    "other",
    "pageBytes",
    "partition",
    "seconds",
    "segment",
    "timestamp",
    "unix_ms",
    "version",
];

pub(crate) async fn serve(Extension(routes): Extension<Arc<Requirements>>) -> Json<Value> {
    Json(describe(&routes))
}

fn schema_generator() -> SchemaGenerator {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    // Generators of clients reject a schema that is only `true`, and a default that is an object.
    let mut without_booleans = ReplaceBoolSchemas::default();
    without_booleans.skip_additional_properties = true;
    let without_defaults = RecursiveTransform(|schema: &mut Schema| _ = schema.remove("default"));
    settings.with_transform(without_booleans).with_transform(without_defaults).into_generator()
}

fn describe(routes: &Requirements) -> Value {
    let mut generator = schema_generator();
    let mut paths = BTreeMap::<&str, Map<String, Value>>::new();
    for (path, operations) in routes {
        for known in operations {
            if let Some(signature) = known.signature {
                let described = operation(path, known, signature, &mut generator);
                paths.entry(path).or_default().insert(known.method.as_str().to_lowercase(), described);
            }
        }
    }
    let mut schemas = generator.take_definitions(true);
    let reason = json!({ "type": "string", "description": "The cause of the error, and what to do next." });
    schemas.insert(
        "Error".into(),
        json!({ "type": "object", "required": ["reason"], "properties": { "reason": reason } }),
    );
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Magnetar REST API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Apache Pulsar's admin API, with Magnetar's additions. A request with the header \
                X-Requested-With is forwarded to the responsible broker instead of being redirected.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
                "password": { "type": "http", "scheme": "basic" },
            },
        },
    })
}

fn content(Content { media_type, mut schema }: Content, generator: &mut SchemaGenerator) -> Value {
    for transform in generator.transforms_mut() {
        transform.transform(&mut schema);
    }
    json!({ media_type: { "schema": schema } })
}

fn operation(path: &str, known: &Operation, signature: Signature, generator: &mut SchemaGenerator) -> Value {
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
            "307": { "description": "Another broker serves the request. Repeat it at the URL in the Location header." },
            "4XX": error("The request is invalid, is not permitted, or does not fit the current state."),
            "501": error("Magnetar does not have this feature of Pulsar."),
            "502": error("Another broker did not respond. The request can be retried."),
            "503": error("The metadata store, the bookies or the topic are unavailable. The request can be retried."),
        },
    });
    let request = (signature.request)(generator);
    if let Some(body) = request.content {
        operation["requestBody"] =
            json!({ "required": !request.is_optional, "content": content(body, generator) });
    }
    let response = (signature.response)(generator);
    if response.is_optional {
        operation["responses"]["204"] = json!({ "description": "The value is not set." });
    }
    if response.may_continue {
        operation["responses"]["202"] = json!({ "description": "The work continues in the background." });
    }
    match response.content {
        Some(body) => {
            operation["responses"]["200"] =
                json!({ "description": SUCCEEDED, "content": content(body, generator) })
        }
        None => operation["responses"]["204"] = json!({ "description": SUCCEEDED }),
    }
    operation
}

fn schema(path: &str, name: &str) -> Value {
    match name {
        "tenant" => json!({ "type": "string", "minLength": 1, "examples": ["public"] }),
        "namespace" => json!({ "type": "string", "minLength": 1, "examples": ["default"] }),
        "topic" if path.contains("{topic}") => {
            json!({ "type": "string", "minLength": 1, "examples": ["orders"] })
        }
        "subscription" => json!({ "type": "string", "minLength": 1, "examples": ["billing"] }),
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
