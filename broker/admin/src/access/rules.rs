//! Serves the access rules of a namespace.

use std::net::IpAddr;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_metadata::access::rules::{Effect, Match, Operation, Resource, Rule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Namespace, Params};
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::{delete, get};
use crate::http::targets;
use crate::{Routes, Service};

pub(super) fn routes() -> Routes {
    let path = "/namespaces/{tenant}/{namespace}/rules";
    Routes::new()
        .route(path, get(TenantAdmin, list).query(&["principal", "limit"]).post(TenantAdmin, add))
        .route(&format!("{path}/{{rule}}"), delete(TenantAdmin, remove))
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListedRule {
    pub id: String,
    #[serde(flatten)]
    pub rule: Rule,
}

/// A rule in a request. An unknown field is an error, because a misspelt `effect` would turn a denial into a permission.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewRule {
    /// The id of a rule that was copied from a list. It follows from the other fields.
    #[serde(default, rename = "id")]
    #[schemars(with = "String")]
    _id: serde::de::IgnoredAny,
    principal: String,
    host: Option<IpAddr>,
    resource: Resource,
    name: String,
    #[serde(default, rename = "match")]
    matching: Match,
    operation: Operation,
    #[serde(default)]
    effect: Effect,
}

impl ListedRule {
    fn of(rule: Rule) -> ListedRule {
        ListedRule { id: rule.id(), rule }
    }
}

async fn list(
    service: Service,
    Namespace(namespace): Namespace,
    params: Params,
) -> AdminResult<Json<Vec<ListedRule>>> {
    targets::policies(&service, &namespace).await?;
    let limit = params.get("limit").map_or(Ok(usize::MAX), str::parse);
    let limit = limit.map_err(|_| AdminError::bad_request("limit must be a whole number"))?;
    let mut rules = service.access.rules(&namespace).await?;
    if let Some(principal) = params.get("principal") {
        rules.retain(|rule| rule.principal == principal);
    }
    Ok(Json(rules.iter().take(limit).map(|rule| ListedRule::of(Rule::clone(rule))).collect()))
}

async fn add(
    service: Service,
    Namespace(namespace): Namespace,
    body: JsonBody<NewRule>,
) -> AdminResult<Json<ListedRule>> {
    let NewRule { principal, host, resource, name, matching, operation, effect, .. } = body.json()?;
    let host = host.map(|host| host.to_canonical());
    let rule = Rule { principal, host, resource, name, matching, operation, effect };
    rule.check_operation().map_err(AdminError::precondition)?;
    service.add_rule(&namespace, &rule).await?;
    Ok(Json(ListedRule::of(rule)))
}

async fn remove(
    service: Service,
    Namespace(namespace): Namespace,
    Last(id): Last<String>,
) -> AdminResult<NoContent> {
    if !service.remove_rule(&namespace, &id).await? {
        return Err(AdminError::not_found(format!("rule {id:?} of namespace {namespace}")));
    }
    Ok(NoContent)
}
