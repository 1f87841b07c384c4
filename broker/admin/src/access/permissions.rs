//! Serves the permissions of roles on namespaces, topics and subscriptions, stored in Pulsar's format. The
//! `access` module enforces them.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::http::Method;
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::access::users::{short_name, tenant_role};
use magnetar_broker_topic::policies::{
    Action, GRANTS, NAMESPACE_GRANTS, SUBSCRIPTION_GRANTS, TOPIC_GRANTS, restricted_to,
    revoke_from_subscription, subscription_restrictions,
};
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use serde_json::{Map, Value, json};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Namespace, Subscription, Topic};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::{delete, get, post, undescribed};
use crate::plan::{Plan, Planned};
use crate::tenancy::policies::{change, object_at, property_of};
use crate::{Routes, Service};

/// A fixed path segment that is also a valid name of a role or a subscription.
const KEYWORD: &str = "subscription";

type ActionsByRole = BTreeMap<String, Vec<Action>>;

pub(crate) fn namespace_routes() -> Routes {
    let path = "/namespaces/{tenant}/{namespace}/permissions";
    Routes::new()
        .route(path, get(TenantAdmin, read_namespace))
        .route(&format!("{path}/subscription"), get(TenantAdmin, read_subscriptions))
        .route(&format!("{path}/subscription/{{subscription}}"), post(TenantAdmin, grant_subscription))
        // Pulsar does not have this path, because it opens a subscription when the last role is revoked.
        .route(
            &format!("{path}/subscription/{{subscription}}/restriction"),
            delete(TenantAdmin, open_subscription).planned(plan_opening),
        )
        .route(
            &format!("{path}/{{role}}"),
            post(TenantAdmin, grant_namespace).delete(TenantAdmin, revoke_namespace),
        )
        // Pulsar's tools omit the `subscription/` segment from this path.
        .route(&format!("{path}/{{subscription}}/{{role}}"), delete(TenantAdmin, revoke_subscription))
        // The router prefers the fixed segment `subscription`, also if a role or a subscription has that name.
        .route(&format!("{path}/subscription"), undescribed(&[Method::POST], TenantAdmin, grant_keyword_role))
        .route(
            &format!("{path}/subscription"),
            undescribed(&[Method::DELETE], TenantAdmin, revoke_keyword_role),
        )
        .route(
            &format!("{path}/subscription/{{subscription}}"),
            undescribed(&[Method::DELETE], TenantAdmin, revoke_keyword_subscription),
        )
}

pub(crate) fn topic_routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/permissions", get(TenantAdmin, read_topic)).route(
        "/{tenant}/{namespace}/{topic}/permissions/{role}",
        post(TenantAdmin, grant_topic).delete(TenantAdmin, revoke_topic),
    )
}

async fn auth(node: &Node, name: &NamespaceName) -> AdminResult<Value> {
    Ok(property_of(node, name, GRANTS).await?.unwrap_or_default())
}

fn or_empty(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

async fn edit(
    node: &Node,
    name: &NamespaceName,
    mut edit: impl FnMut(&mut Map<String, Value>) + Send,
) -> AdminResult<NoContent> {
    change(node, name, |record| {
        let auth = object_at(record, GRANTS);
        for property in [NAMESPACE_GRANTS, TOPIC_GRANTS, SUBSCRIPTION_GRANTS] {
            object_at(auth, property);
        }
        edit(auth);
    })
    .await
}

async fn read_namespace(service: Service, Namespace(name): Namespace) -> AdminResult<JsonOf<ActionsByRole>> {
    Ok(JsonOf::new(or_empty(&auth(&service, &name).await?[NAMESPACE_GRANTS])))
}

async fn grant_namespace(
    service: Service,
    Namespace(name): Namespace,
    Last(role): Last<String>,
    body: JsonBody<Vec<Action>>,
) -> AdminResult<NoContent> {
    let actions = body.json()?;
    edit(&service, &name, |auth| {
        replace_grant(&service, &name, object_at(auth, NAMESPACE_GRANTS), &role, &actions);
    })
    .await
}

/// Returns the names under which a namespace's grants may list a role. A user of the tenant has two.
fn names_of(namespace: &NamespaceName, role: &str) -> Vec<String> {
    let other = match short_name(role, namespace.tenant()) {
        Some(name) => name.to_owned(),
        None => tenant_role(namespace.tenant(), role),
    };
    vec![role.to_owned(), other]
}

/// Sets a role's actions, and removes those that a user has under its other name.
fn replace_grant(
    node: &Node,
    namespace: &NamespaceName,
    grants: &mut Map<String, Value>,
    role: &str,
    actions: &[Action],
) {
    let tenant = namespace.tenant();
    if node.access.is_user_name_in(tenant, short_name(role, tenant).unwrap_or(role)) {
        for name in names_of(namespace, role) {
            grants.remove(&name);
        }
    }
    grants.insert(role.to_owned(), json!(actions));
}

async fn revoke_namespace(
    service: Service,
    Namespace(name): Namespace,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    let names = names_of(&name, &role);
    edit(&service, &name, |auth| object_at(auth, NAMESPACE_GRANTS).retain(|known, _| !names.contains(known)))
        .await
}

/// Returns the roles that may use each restricted subscription of a namespace.
async fn read_subscriptions(
    service: Service,
    Namespace(name): Namespace,
) -> AdminResult<JsonOf<BTreeMap<String, BTreeSet<String>>>> {
    Ok(JsonOf::new(subscription_restrictions(&auth(&service, &name).await?)))
}

async fn grant_subscription(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
    body: JsonBody<BTreeSet<String>>,
) -> AdminResult<NoContent> {
    crate::http::extract::check_new_subscription(&subscription)?;
    let roles = restricted_to(body.json()?.into_iter().map(Value::from));
    edit(&service, &name, |auth| {
        object_at(auth, SUBSCRIPTION_GRANTS).insert(subscription.clone(), roles.clone());
    })
    .await
}

async fn revoke_subscription(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    let names = names_of(&name, &role);
    edit(&service, &name, |auth| {
        if let Some(listed) = object_at(auth, SUBSCRIPTION_GRANTS).get_mut(&subscription) {
            revoke_from_subscription(listed, |known| names.iter().any(|name| known == name));
        }
    })
    .await
}

/// Lets every role that may consume use a subscription.
async fn open_subscription(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
) -> AdminResult<NoContent> {
    edit(&service, &name, |auth| {
        object_at(auth, SUBSCRIPTION_GRANTS).remove(&subscription);
    })
    .await
}

async fn plan_opening(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
) -> Planned {
    let mut plan = Plan::default();
    if subscription_restrictions(&auth(&service, &name).await?).contains_key(&subscription) {
        plan.warnings.push(format!(
            "The subscription {subscription:?} loses its restriction, so every consumer may then use it."
        ));
    }
    Ok(Json(plan))
}

async fn grant_keyword_role(
    service: Service,
    namespace: Namespace,
    body: JsonBody<Vec<Action>>,
) -> AdminResult<NoContent> {
    grant_namespace(service, namespace, Last(KEYWORD.to_owned()), body).await
}

async fn revoke_keyword_role(service: Service, namespace: Namespace) -> AdminResult<NoContent> {
    revoke_namespace(service, namespace, Last(KEYWORD.to_owned())).await
}

async fn revoke_keyword_subscription(
    service: Service,
    namespace: Namespace,
    role: Last<String>,
) -> AdminResult<NoContent> {
    revoke_subscription(service, namespace, Subscription(KEYWORD.to_owned()), role).await
}

/// Returns the name under which a topic's permissions are stored. A partition has its own; a segment uses
/// those of its scalable topic.
fn granted_as(topic: &TopicName) -> TopicName {
    if topic.form() == Form::Regular { topic.clone() } else { topic.whole() }
}

/// Returns a topic's permissions merged with those of its namespace and its partitioned topic.
async fn read_topic(service: Service, Topic(topic): Topic) -> AdminResult<JsonOf<ActionsByRole>> {
    let auth = auth(&service, topic.namespace()).await?;
    let mut granted = or_empty(&auth[NAMESPACE_GRANTS]);
    for name in [topic.whole(), granted_as(&topic)] {
        let Some(own) = auth[TOPIC_GRANTS][name.as_str()].as_object() else { continue };
        for (role, actions) in own {
            let lists = [granted.get(role), Some(actions)].into_iter().flatten().filter_map(Value::as_array);
            let mut both: Vec<Value> = Vec::new();
            for action in lists.flatten() {
                if !both.contains(action) {
                    both.push(action.clone());
                }
            }
            granted.insert(role.clone(), both.into());
        }
    }
    Ok(JsonOf::new(granted))
}

async fn grant_topic(
    service: Service,
    Topic(topic): Topic,
    Last(role): Last<String>,
    body: JsonBody<Vec<Action>>,
) -> AdminResult<NoContent> {
    let actions = body.json()?;
    edit(&service, topic.namespace(), |auth| {
        let grants = object_at(object_at(auth, TOPIC_GRANTS), granted_as(&topic).as_str());
        replace_grant(&service, topic.namespace(), grants, &role, &actions);
    })
    .await
}

async fn revoke_topic(
    service: Service,
    Topic(topic): Topic,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    let names = names_of(topic.namespace(), &role);
    let granted = granted_as(&topic);
    let is_covered = |name: &str| {
        name.parse::<TopicName>().is_ok_and(|name| name == granted || name.without_partition() == granted)
    };
    let mut is_only_inherited = false;
    edit(&service, topic.namespace(), |auth| {
        is_only_inherited = object_at(auth, NAMESPACE_GRANTS).keys().any(|known| names.contains(known));
        let by_topic = object_at(auth, TOPIC_GRANTS);
        if let Some(Value::Object(of_whole)) = by_topic.get(granted.without_partition().as_str()) {
            is_only_inherited |= of_whole.keys().any(|known| names.contains(known));
        }
        for (_, grants) in by_topic.iter_mut().filter(|(name, _)| is_covered(name)) {
            for name in &names {
                if grants.as_object_mut().and_then(|grants| grants.remove(name)).is_some() {
                    is_only_inherited = false;
                }
            }
        }
        by_topic.retain(|_, granted| granted.as_object().is_some_and(|granted| !granted.is_empty()));
    })
    .await?;
    if is_only_inherited {
        let reason = format!(
            "role {role:?} has its permission from namespace {}, or from the partitioned topic",
            topic.namespace()
        );
        return Err(AdminError::precondition(format!("{reason}; revoke it there")));
    }
    Ok(NoContent)
}
