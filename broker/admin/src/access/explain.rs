//! Answers what a user or a role may do, whether it may do one thing, and what was refused lately.

use axum::{Extension, Json};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::access::rules::{Operation, Resource, WILDCARD};
use magnetar_broker_metadata::access::users::short_name;
use magnetar_broker_metadata::access::{Caller, Object, Permission, Refusal, Scope, Subscriptions};
use magnetar_broker_metadata::namespace::SYSTEM_TENANT;
use magnetar_broker_topic::policies::{GRANTS, NAMESPACE_GRANTS, SUBSCRIPTION_GRANTS, TOPIC_GRANTS};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::http::between_brokers::REFUSALS;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Namespace, Params};
use crate::http::responses::Collected;
use crate::http::routes::Requirement::{AnyAdmin, TenantAdmin};
use crate::http::routes::get;
use crate::http::targets::{self, TENANTS_AT_A_TIME};
use crate::{Routes, Service};

pub(super) fn routes() -> Routes {
    let question = &["user", "role", "resource", "name", "operation", "subscription", "host"];
    Routes::new()
        .route("/access", get(AnyAdmin, entitlements).query(&["user", "role"]))
        .route("/namespaces/{tenant}/{namespace}/access", get(TenantAdmin, decide).query(question))
        .route("/refusals", get(AnyAdmin, refusals).query(&["user", "role"]))
}

/// One source of a role's permissions.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Entitlement {
    /// The namespace or the tenant in which it applies, or `*` for the cluster.
    pub scope: String,
    pub source: String,
    pub what: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Decision {
    pub role: String,
    /// The text that completes "the role may" or "the role may not".
    pub request: String,
    pub allowed: bool,
    pub reason: String,
    /// Whether the role may create a topic by using it, or a queue by declaring it. Only that question has this answer.
    #[serde(default, rename = "byUse", skip_serializing_if = "Option::is_none")]
    pub by_use: Option<bool>,
}

/// Returns the role that the query names, directly or through a user.
async fn role_in(node: &Node, caller: &Caller, params: &Params) -> AdminResult<Option<String>> {
    match (params.get("user"), params.get("role")) {
        (Some(_), Some(_)) => Err(AdminError::bad_request("name either a user or a role")),
        (Some(user), None) => Ok(Some(node.access.user_for(caller, user).await?.user.role.clone())),
        (None, role) => Ok(role.map(str::to_owned)),
    }
}

async fn required_role(node: &Node, caller: &Caller, params: &Params) -> AdminResult<String> {
    role_in(node, caller, params).await?.ok_or_else(|| AdminError::bad_request("name a user or a role"))
}

/// Lists everything that gives a role a permission, or denies it one, in the tenants that the caller administers.
async fn entitlements(
    service: Service,
    Extension(caller): Extension<Caller>,
    params: Params,
) -> AdminResult<Json<Vec<Entitlement>>> {
    let role = required_role(&service, &caller, &params).await?;
    let mut administered = service.access.administered_by(&caller);
    let as_superuser = service.access.explain(&role, Vec::new(), None, &Permission::Superuser).await?;
    if as_superuser.is_allowed() && administered.includes(None).await? {
        let what = format!("everything, because {as_superuser}");
        return Ok(Json(vec![Entitlement { scope: WILDCARD.into(), source: "configuration".into(), what }]));
    }
    let mut tenants = targets::administered_tenants(&service, &caller).await?;
    tenants.retain(|tenant| tenant != SYSTEM_TENANT);
    let read = |tenant: String| in_tenant(&service, tenant, &role);
    let found: Vec<_> = stream::iter(tenants).map(read).buffered(TENANTS_AT_A_TIME).try_collect().await?;
    Ok(Json(found.into_iter().flatten().collect()))
}

async fn in_tenant(node: &Node, tenant: String, role: &str) -> AdminResult<Vec<Entitlement>> {
    let as_administrator =
        node.access.explain(role, Vec::new(), None, &Permission::Administer(tenant.clone())).await?;
    if as_administrator.is_allowed() {
        let what = format!("everything, because {as_administrator}");
        return Ok(vec![Entitlement { scope: tenant, source: "administrator".into(), what }]);
    }
    let mut found = Vec::new();
    for namespace in node.store.namespaces(&tenant).await? {
        for (source, what) in in_namespace(node, &namespace, role).await? {
            found.push(Entitlement { scope: namespace.to_string(), source: source.into(), what });
        }
    }
    Ok(found)
}

/// Returns the source and the description of each grant and rule of a namespace that applies to a role.
async fn in_namespace(
    node: &Node,
    namespace: &NamespaceName,
    role: &str,
) -> AdminResult<Vec<(&'static str, String)>> {
    let names = Vec::from_iter([role].into_iter().chain(short_name(role, namespace.tenant())));
    let Some(policies) = node.store.namespace(namespace).await? else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    if let Some(grants) = policies.others.get(GRANTS) {
        for name in &names {
            found.extend(grants_of(grants, name).into_iter().map(|what| ("grant", what)));
        }
    }
    for grant in node.access.pattern_grants(namespace).await? {
        if names.contains(&grant.principal.as_str()) {
            found.push((
                "rabbitmq",
                format!("configure {:?}, write {:?}, read {:?}", grant.configure, grant.write, grant.read),
            ));
        }
    }
    for rule in node.access.rules(namespace).await? {
        if rule.principal == WILDCARD || names.contains(&rule.principal.as_str()) {
            found.push(("rule", rule.to_string()));
        }
    }
    Ok(found)
}

fn grants_of(grants: &Value, role: &str) -> Vec<String> {
    let words = |list: &Value| {
        Vec::from_iter(list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned))
    };
    let mut targets = vec![("all topics", &grants[NAMESPACE_GRANTS])];
    for (topic, by_role) in grants[TOPIC_GRANTS].as_object().into_iter().flatten() {
        targets.push((topic, by_role));
    }
    let mut found = Vec::new();
    for (target, by_role) in targets {
        let actions = words(&by_role[role]);
        if !actions.is_empty() {
            found.push(format!("{} on {target}", actions.join(", ")));
        }
    }
    for (subscription, roles) in grants[SUBSCRIPTION_GRANTS].as_object().into_iter().flatten() {
        if words(roles).iter().any(|listed| listed == role) {
            found.push(format!("the subscription {subscription:?}"));
        }
    }
    found
}

fn choice<T: DeserializeOwned>(params: &Params, name: &str) -> AdminResult<T> {
    let text = params.get(name).ok_or_else(|| AdminError::bad_request(format!("name the {name}")))?;
    T::deserialize(json!(text)).map_err(|error| AdminError::bad_request(format!("invalid {name}: {error}")))
}

/// Parses a topic's name within the namespace, or its full name as other commands take it.
fn topic_in(namespace: &NamespaceName, name: &str) -> AdminResult<TopicName> {
    let (scheme, path) = name.split_once("://").unwrap_or(("persistent", name));
    let (scheme, local) = match path.strip_prefix(&format!("{namespace}/")) {
        Some(local) => (scheme, local),
        None => ("persistent", name),
    };
    Ok(TopicName::of_scheme(scheme, namespace.clone(), local)?)
}

fn permission_in(namespace: NamespaceName, params: &Params) -> AdminResult<Permission> {
    let operation: Operation = choice(params, "operation")?;
    let name = || {
        params.get("name").map(str::to_owned).ok_or_else(|| AdminError::bad_request("the name is missing"))
    };
    let topic = || topic_in(&namespace, &name()?);
    let object = match choice(params, "resource")? {
        Resource::Topic => Object::Topic(topic()?),
        Resource::Schema => Object::Schema(topic()?),
        Resource::Group => Object::Group(namespace, name()?),
        Resource::Exchange => Object::Exchange(namespace, name()?),
        Resource::TransactionalId => Object::TransactionalId(namespace, name()?),
        Resource::Namespace => Object::Namespace(namespace),
    };
    match (object, params.get("subscription")) {
        (object, None) => Ok(object.permission(operation)),
        (Object::Topic(topic), Some(subscription)) if operation == Operation::Read => {
            Ok(Permission::Consume(Scope::Topic(topic), Subscriptions::Named(subscription.into())))
        }
        _ => Err(AdminError::bad_request(
            "a subscription belongs only to the question whether a role may read a topic",
        )),
    }
}

async fn decide(
    service: Service,
    Extension(caller): Extension<Caller>,
    Namespace(namespace): Namespace,
    params: Params,
) -> AdminResult<Json<Decision>> {
    targets::policies(&service, &namespace).await?;
    let role = required_role(&service, &caller, &params).await?;
    let permission = permission_in(namespace, &params)?;
    let host = params.get("host").map(|_| choice(&params, "host")).transpose()?;
    let verdict = service.access.explain(&role, Vec::new(), host, &permission).await?;
    let request = permission.action().to_string();
    let mut by_use = None;
    if let Permission::Operate { object: Object::Topic(topic), operation: Operation::Create, .. } =
        &permission
    {
        let verdict =
            service.access.explain(&role, Vec::new(), host, &Permission::creation_by_use(topic)).await?;
        by_use = Some(verdict.is_allowed());
    }
    Ok(Json(Decision { role, request, allowed: verdict.is_allowed(), reason: verdict.to_string(), by_use }))
}

async fn refusals(
    service: Service,
    Extension(caller): Extension<Caller>,
    params: Params,
) -> AdminResult<Collected<Gathered<Refusal>>> {
    let role = role_in(&service, &caller, &params).await?;
    let mut refusals = service.calls.gather(service.access.refusals(), REFUSALS.call(&())).await;
    refusals.items = service.access.visible_refusals(&caller, refusals.items).await?;
    if let Some(role) = role {
        refusals.items.retain(|refusal| refusal.role == role);
    }
    Ok(refusals.into())
}
