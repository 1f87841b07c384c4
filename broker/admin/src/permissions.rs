//! Permissions of roles on namespaces and topics, stored as Pulsar stores them. `access` enforces them.

use std::collections::BTreeSet;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::policies::{Action, GRANTS};
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use serde_json::{Map, Value, json};

use super::error::AdminResult;
use super::extract::{Body, Last, Namespace, Subscription, Topic};
use super::policies::{change, object_at, property_of};
use super::routes::Need::TenantAdmin;
use super::routes::{delete, get, post};
use super::{Routes, Service};

const OF_NAMESPACE: &str = "namespace_auth";
const OF_TOPICS: &str = "destination_auth";
const OF_SUBSCRIPTIONS: &str = "subscription_auth_roles";

pub(super) fn of_namespaces() -> Routes {
    let path = "/namespaces/{tenant}/{namespace}/permissions";
    Routes::new()
        .route(path, get(TenantAdmin, read_namespace))
        .route(&format!("{path}/subscription"), get(TenantAdmin, read_subscriptions))
        .route(&format!("{path}/subscription/{{subscription}}"), post(TenantAdmin, grant_subscription))
        .route(
            &format!("{path}/{{role}}"),
            post(TenantAdmin, grant_namespace).delete(TenantAdmin, revoke_namespace),
        )
        // Pulsar's tools leave the middle part out here.
        .route(&format!("{path}/{{subscription}}/{{role}}"), delete(TenantAdmin, revoke_subscription))
}

pub(super) fn of_topics() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/permissions", get(TenantAdmin, read_topic)).route(
        "/{tenant}/{namespace}/{topic}/permissions/{role}",
        post(TenantAdmin, grant_topic).delete(TenantAdmin, revoke_topic),
    )
}

async fn auth(service: &BrokerService, name: &NamespaceName) -> AdminResult<Value> {
    Ok(property_of(service, name, GRANTS).await?.unwrap_or_default())
}

fn or_empty(value: &Value) -> Json<Value> {
    Json(if value.is_object() { value.clone() } else { json!({}) })
}

async fn edit(
    service: &BrokerService,
    name: &NamespaceName,
    mut edit: impl FnMut(&mut Map<String, Value>) + Send,
) -> AdminResult<NoContent> {
    change(service, name, |record| {
        let auth = object_at(record, GRANTS);
        for property in [OF_NAMESPACE, OF_TOPICS, OF_SUBSCRIPTIONS] {
            object_at(auth, property);
        }
        edit(auth);
    })
    .await
}

async fn read_namespace(service: Service, Namespace(name): Namespace) -> AdminResult<Json<Value>> {
    Ok(or_empty(&auth(&service, &name).await?[OF_NAMESPACE]))
}

async fn grant_namespace(
    service: Service,
    Namespace(name): Namespace,
    Last(role): Last<String>,
    body: Body,
) -> AdminResult<NoContent> {
    let actions: Vec<Action> = body.json()?;
    edit(&service, &name, |auth| {
        object_at(auth, OF_NAMESPACE).insert(role.clone(), json!(actions));
    })
    .await
}

async fn revoke_namespace(
    service: Service,
    Namespace(name): Namespace,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    edit(&service, &name, |auth| {
        object_at(auth, OF_NAMESPACE).remove(&role);
    })
    .await
}

/// The roles that may use each subscription.
async fn read_subscriptions(service: Service, Namespace(name): Namespace) -> AdminResult<Json<Value>> {
    Ok(or_empty(&auth(&service, &name).await?[OF_SUBSCRIPTIONS]))
}

async fn grant_subscription(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
    body: Body,
) -> AdminResult<NoContent> {
    super::extract::check_new_subscription(&subscription)?;
    let roles: BTreeSet<String> = body.json()?;
    edit(&service, &name, |auth| {
        object_at(auth, OF_SUBSCRIPTIONS).insert(subscription.clone(), json!(roles));
    })
    .await
}

async fn revoke_subscription(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    edit(&service, &name, |auth| {
        let of_subscriptions = object_at(auth, OF_SUBSCRIPTIONS);
        if let Some(Value::Array(roles)) = of_subscriptions.get_mut(&subscription) {
            roles.retain(|known| *known != role);
        }
        of_subscriptions.retain(|_, roles| roles.as_array().is_some_and(|roles| !roles.is_empty()));
    })
    .await
}

/// A partition may have grants of its own.
fn granted_as(topic: &TopicName) -> TopicName {
    if topic.form() == Form::Regular { topic.clone() } else { topic.whole() }
}

/// The topic's own grants together with those of its namespace.
async fn read_topic(service: Service, Topic(topic): Topic) -> AdminResult<Json<Value>> {
    let auth = auth(&service, topic.namespace()).await?;
    let Json(mut granted) = or_empty(&auth[OF_NAMESPACE]);
    if let (Some(all), Some(own)) =
        (granted.as_object_mut(), auth[OF_TOPICS][granted_as(&topic).as_str()].as_object())
    {
        for (role, actions) in own {
            let lists = [all.get(role), Some(actions)].into_iter().flatten().filter_map(Value::as_array);
            let mut both: Vec<Value> = Vec::new();
            for action in lists.flatten() {
                if !both.contains(action) {
                    both.push(action.clone());
                }
            }
            all.insert(role.clone(), both.into());
        }
    }
    Ok(Json(granted))
}

async fn grant_topic(
    service: Service,
    Topic(topic): Topic,
    Last(role): Last<String>,
    body: Body,
) -> AdminResult<NoContent> {
    let actions: Vec<Action> = body.json()?;
    edit(&service, topic.namespace(), |auth| {
        let of_topic = object_at(object_at(auth, OF_TOPICS), granted_as(&topic).as_str());
        of_topic.insert(role.clone(), json!(actions));
    })
    .await
}

async fn revoke_topic(
    service: Service,
    Topic(topic): Topic,
    Last(role): Last<String>,
) -> AdminResult<NoContent> {
    edit(&service, topic.namespace(), |auth| {
        let of_topics = object_at(auth, OF_TOPICS);
        object_at(of_topics, granted_as(&topic).as_str()).remove(&role);
        of_topics.retain(|_, granted| granted.as_object().is_some_and(|granted| !granted.is_empty()));
    })
    .await
}
