//! The policies of namespaces and of topics, one by one: each path is one row of [`POLICIES`].

use std::sync::Arc;

use axum::extract::{FromRequestParts, MatchedPath};
use axum::http::request::Parts;
use axum::response::{IntoResponse, NoContent, Response};
use axum::{Extension, Json};
use magnetar_broker_core::access::Caller;
use magnetar_broker_core::namespace::{BY_CLUSTER, Policies, StoreError};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_broker_topic::policies::{Kind, POLICIES, Policy};
use magnetar_common::bookies::Bookies;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::error::{AdminError, AdminResult, not_part};
use super::extract::{Body, InPath, Last, Namespace, Params, Topic};
use super::routes::Need::TenantAdmin;
use super::routes::{delete, get, post, put};
use super::{Routes, Service, applied, dead_letters, targets, unsupported};

/// Property of the record.
pub(super) const BACKLOG_QUOTAS: &str = "backlog_quota_map";

pub(super) fn of_namespaces() -> Routes {
    let path = "/namespaces/{tenant}/{namespace}";
    below(path)
        .route(
            &format!("{path}/property/{{key}}"),
            get(TenantAdmin, read_property).delete(TenantAdmin, remove_property),
        )
        .route(&format!("{path}/property/{{key}}/{{value}}"), put(TenantAdmin, set_property))
}

pub(super) fn of_topics() -> Routes {
    let path = "/{tenant}/{namespace}/{topic}";
    below(path)
        .route(&format!("{path}/policies"), delete(TenantAdmin, remove_all))
        .route(&format!("{path}/{{subscription}}/dispatchRate"), get(TenantAdmin, read_subscription_rate))
}

fn below(path: &str) -> Routes {
    Routes::new()
        .route(&format!("{path}/backlogQuotaMap"), get(TenantAdmin, backlog_quotas))
        .route(
            &format!("{path}/backlogQuota"),
            post(TenantAdmin, set_backlog_quota).delete(TenantAdmin, remove_backlog_quota),
        )
        .route(
            &format!("{path}/{{policy}}"),
            get(TenantAdmin, read)
                .post(TenantAdmin, write)
                .put(TenantAdmin, write)
                .delete(TenantAdmin, remove),
        )
}

/// Whose policies a path is about.
enum Level {
    Namespace(NamespaceName),
    Topic(TopicName),
}

impl FromRequestParts<Arc<BrokerService>> for Level {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, service: &Arc<BrokerService>) -> AdminResult<Self> {
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        if route.contains("{topic}") {
            let Topic(topic) = Topic::from_request_parts(parts, service).await?;
            return Ok(Level::Topic(topic));
        }
        let Namespace(name) = Namespace::from_request_parts(parts, service).await?;
        Ok(Level::Namespace(name))
    }
}

impl Level {
    /// 404 for a policy that is not known here, 501 for one of a part of Pulsar that is not.
    fn find(&self, path: &str) -> AdminResult<&'static Policy> {
        let path_of = |policy: &Policy| match self {
            Level::Namespace(_) => policy.namespace_path,
            // Pulsar 5 added this policy to topics, under the same path.
            Level::Topic(_) if policy.namespace_path == "subscriptionExpirationTime" => policy.namespace_path,
            Level::Topic(_) => policy.topic_path,
        };
        POLICIES.iter().find(|policy| path_of(policy) == path).ok_or_else(|| {
            unsupported::policy(path)
                .map_or_else(|| AdminError::not_found(format!("a policy called {path}")), not_part)
        })
    }

    /// One property of the record; `None` while it is unset.
    async fn value(&self, service: &BrokerService, property: &str) -> AdminResult<Option<Value>> {
        match self {
            Level::Namespace(name) => property_of(service, name, property).await,
            Level::Topic(topic) => {
                Ok(service.store.topic_policies(topic).await?.and_then(|mut record| record.remove(property)))
            }
        }
    }

    /// What tools are answered while nothing is set: of these policies they read an answer always.
    fn unset(&self, path: &str) -> Option<Value> {
        Some(match (path, self) {
            ("schemaValidationEnforced", _)
            | ("dispatcherPauseOnAckStatePersistent" | "encryptionRequired", Level::Namespace(_)) => {
                json!(false)
            }
            ("isAllowAutoUpdateSchema", _) => json!(true),
            ("maxTopicsPerNamespace", _) => json!(0),
            ("schemaCompatibilityStrategy", Level::Namespace(_)) => json!("UNDEFINED"),
            ("schemaAutoUpdateCompatibilityStrategy", _) => json!("Full"),
            ("offloadThreshold" | "offloadThresholdInSeconds", Level::Namespace(_)) => json!(-1),
            ("shadowTopics", Level::Topic(_)) | ("subscriptionTypesEnabled", Level::Namespace(_)) => {
                json!([])
            }
            ("subscriptionAuthMode", _) => json!("None"),
            _ => return None,
        })
    }

    /// 404 for a topic without a namespace. (Changing the policies of a missing namespace is refused anyway.)
    async fn check_namespace(&self, service: &BrokerService) -> AdminResult<()> {
        match self {
            Level::Namespace(_) => Ok(()),
            Level::Topic(topic) => targets::policies(service, topic.namespace()).await.map(drop),
        }
    }

    async fn edit(
        &self,
        service: &BrokerService,
        edit: impl FnMut(&mut Map<String, Value>) + Send,
    ) -> AdminResult<NoContent> {
        match self {
            Level::Namespace(name) => change(service, name, edit).await,
            Level::Topic(topic) => {
                service.store.update_topic_policies(topic, edit).await?;
                Ok(NoContent)
            }
        }
    }

    /// Sets one property; `null` unsets it.
    async fn set(&self, service: &BrokerService, property: &str, value: Value) -> AdminResult<NoContent> {
        self.edit(service, |record| {
            let (record, property) = match self {
                Level::Namespace(_) => place(record, property, &service.config.cluster),
                Level::Topic(_) => (record, property),
            };
            match &value {
                Value::Null => drop(record.remove(property)),
                value => drop(record.insert(property.to_owned(), value.clone())),
            }
        })
        .await
    }
}

/// With `applied=true`, returns the value in force for a topic: its own, its namespace's, or the brokers' default.
async fn read(
    service: Service,
    level: Level,
    Last(path): Last<String>,
    params: Params,
) -> AdminResult<Response> {
    let is_applied = params.flag("applied");
    if is_applied && path == "replicatorDispatchRate" && matches!(level, Level::Topic(_)) {
        return Ok(Json(applied::unlimited_dispatch_rate()).into_response());
    }
    if unsupported::policy(&path).is_some() {
        return Ok(or_nothing(level.unset(&path)));
    }
    let property = level.find(&path)?.property;
    let mut value = level.value(&service, property).await?;
    if is_applied && value.as_ref().is_none_or(|value| value == "UNDEFINED") {
        match &level {
            Level::Topic(topic) => value = applied::of_topic(&service, topic, property).await?,
            // Pulsar applies no other policy of a namespace.
            Level::Namespace(_) if path == "schemaValidationEnforced" => {
                value = applied::of_brokers(&service, property).await?
            }
            Level::Namespace(_) => {}
        }
    }
    Ok(or_nothing(value.or_else(|| level.unset(&path))))
}

/// A subscription has no rate of its own, so the rate for all subscriptions of its topic applies.
async fn read_subscription_rate(service: Service, level: Level, params: Params) -> AdminResult<Response> {
    if !params.flag("applied") {
        return Ok(or_nothing(None));
    }
    read(service, level, Last("subscriptionDispatchRate".to_owned()), params).await
}

/// The value comes in the body or, from some tools, in the query under the policy's name. Some unset a policy by setting it to
/// nothing.
async fn write(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
    Last(path): Last<String>,
    params: Params,
    body: Body,
) -> AdminResult<NoContent> {
    level.check_namespace(&service).await?;
    let mut value: Value = match params.get(&path) {
        Some(text) => serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned())),
        None => body.optional_json()?.unwrap_or_default(),
    };
    if unsupported::policy(&path).is_some()
        && matches!(level, Level::Namespace(_))
        && [Value::Null, json!(false), json!(-1)].contains(&value)
    {
        return Ok(NoContent);
    }
    let Policy { property, kind, .. } = level.find(&path)?;
    if *kind == Kind::Switch && value.is_null() {
        value = json!(true);
    }
    if !value.is_null() && !kind.fits(&value) {
        return Err(AdminError::precondition(format!("{path} is set to {}", kind.description())));
    }
    if *kind == Kind::DeadLetters {
        dead_letters::check_target(&service, &caller, &value).await?;
    }
    if *kind == Kind::Persistence && !service.ownership.is_shared() {
        check_ensemble(&service, &value).await?;
    }
    if *kind == Kind::Clusters {
        match &level {
            Level::Namespace(_) => check_clusters(&service, &value).await?,
            Level::Topic(_) => drop(check_replication(&value, Some(&service.config.cluster))?),
        }
    }
    level.set(&service, property, value).await
}

/// No bookie can join a running standalone: its topics would stop at their next ledger.
async fn check_ensemble(service: &BrokerService, persistence: &Value) -> AdminResult<()> {
    let bookies = Bookies::read(&service.metadata).await.map_err(StoreError::from)?;
    let count = bookies.writable().chain(bookies.read_only()).count();
    match persistence["bookkeeperEnsemble"].as_u64() {
        Some(wanted) if wanted > count as u64 => Err(AdminError::precondition(format!(
            "an ensemble of {wanted} needs as many bookies and this standalone has {count}; start it with --bookies {wanted}"
        ))),
        _ => Ok(()),
    }
}

async fn remove(service: Service, level: Level, Last(path): Last<String>) -> AdminResult<NoContent> {
    if unsupported::policy(&path).is_some() {
        return Ok(NoContent);
    }
    level.set(&service, level.find(&path)?.property, Value::Null).await
}

/// Removes all policies of the topic, so that the namespace's apply. Kafka's topic id is stored beside them and must stay,
/// because committed offsets are valid only with it.
async fn remove_all(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    let keep_only_id = |own: &mut Map<String, Value>| {
        let id = own.get(OWN_PROPERTY).and_then(|kafka| kafka.get("id")).cloned();
        *own = Map::from_iter(id.map(|id| (OWN_PROPERTY.to_owned(), json!({ "id": id }))));
    };
    service.store.update_topic_policies(&topic, keep_only_id).await?;
    Ok(NoContent)
}

async fn backlog_quotas(service: Service, level: Level, params: Params) -> AdminResult<Json<Value>> {
    let own = level.value(&service, BACKLOG_QUOTAS).await?.unwrap_or_else(|| json!({}));
    match &level {
        Level::Topic(topic) if params.flag("applied") => {
            Ok(Json(applied::backlog_quotas(&service, topic.namespace(), own).await?))
        }
        _ => Ok(Json(own)),
    }
}

async fn set_backlog_quota(
    service: Service,
    level: Level,
    params: Params,
    body: Body,
) -> AdminResult<NoContent> {
    level.check_namespace(&service).await?;
    let (kind, quota) = (quota_type(&params)?, body.json::<Map<String, Value>>()?);
    let set = |record: &mut _| drop(object_at(record, BACKLOG_QUOTAS).insert(kind.into(), json!(quota)));
    level.edit(&service, set).await
}

async fn remove_backlog_quota(service: Service, level: Level, params: Params) -> AdminResult<NoContent> {
    let kind = quota_type(&params)?;
    let unset = |record: &mut Map<String, Value>| {
        if let Some(Value::Object(quotas)) = record.get_mut(BACKLOG_QUOTAS) {
            quotas.remove(kind);
        }
    };
    level.edit(&service, unset).await
}

fn quota_type(params: &Params) -> AdminResult<&str> {
    match params.get("backlogQuotaType") {
        None => Ok("destination_storage"),
        Some(kind @ ("destination_storage" | "message_age")) => Ok(kind),
        Some(other) => Err(AdminError::precondition(format!(
            "{other} is no backlog quota type; use destination_storage or message_age"
        ))),
    }
}

/// One of a namespace's own properties.
#[derive(Deserialize)]
struct PropertyPath {
    key: String,
    #[serde(default)]
    value: String,
}

async fn read_property(
    service: Service,
    Namespace(name): Namespace,
    InPath(path): InPath<PropertyPath>,
) -> AdminResult<String> {
    let all = property_of(&service, &name, "properties").await?.unwrap_or_default();
    let found = all.get(&path.key).and_then(Value::as_str).map(str::to_owned);
    found.ok_or_else(|| AdminError::not_found(format!("property {}", path.key)))
}

async fn set_property(
    service: Service,
    Namespace(name): Namespace,
    InPath(PropertyPath { key, value }): InPath<PropertyPath>,
) -> AdminResult<NoContent> {
    let set = |record: &mut _| drop(object_at(record, "properties").insert(key.clone(), json!(value)));
    change(&service, &name, set).await
}

async fn remove_property(
    service: Service,
    Namespace(name): Namespace,
    InPath(path): InPath<PropertyPath>,
) -> AdminResult<NoContent> {
    change(&service, &name, |record| drop(object_at(record, "properties").remove(&path.key))).await
}

/// One property of a namespace's record; `None` while it is unset.
pub(super) async fn property_of(
    service: &BrokerService,
    name: &NamespaceName,
    property: &str,
) -> AdminResult<Option<Value>> {
    property_in(service, targets::policies(service, name).await?, property)
}

/// Returns one property of these policies, or `None` if it is unset.
pub(super) fn property_in(
    service: &BrokerService,
    policies: Policies,
    property: &str,
) -> AdminResult<Option<Value>> {
    let Value::Object(mut record) = serde_json::to_value(policies).map_err(AdminError::internal)? else {
        return Ok(None);
    };
    let (record, property) = place(&mut record, property, &service.config.cluster);
    Ok(record.remove(property).filter(|value| !value.is_null()))
}

/// Changes a namespace's record as JSON. 412 if what results are no policies. Properties that become `null` are removed.
pub(super) async fn change(
    service: &BrokerService,
    name: &NamespaceName,
    mut edit: impl FnMut(&mut Map<String, Value>) + Send,
) -> AdminResult<NoContent> {
    let apply = |policies: &mut Policies| {
        let invalid =
            |error: serde_json::Error| StoreError::Invalid(format!("these are no policies: {error}"));
        let mut record = match serde_json::to_value(&*policies).map_err(invalid)? {
            Value::Object(record) => record,
            other => return Err(StoreError::Invalid(format!("policies are no JSON object: {other}"))),
        };
        edit(&mut record);
        record.retain(|_, value| !value.is_null());
        *policies = serde_json::from_value(Value::Object(record)).map_err(invalid)?;
        Ok(())
    };
    service.store.update_namespace(name, apply).await?;
    Ok(NoContent)
}

/// Where a namespace's record has the value: some properties hold one for each cluster.
fn place<'a>(
    record: &'a mut Map<String, Value>,
    property: &'a str,
    cluster: &'a str,
) -> (&'a mut Map<String, Value>, &'a str) {
    match BY_CLUSTER.contains(&property) {
        true => (object_at(record, property), cluster),
        false => (record, property),
    }
}

/// Refuses what would be a replication: more than one cluster, or another one than the `own`.
fn check_replication(clusters: &Value, own: Option<&str>) -> AdminResult<Vec<String>> {
    let names: Vec<String> = serde_json::from_value(clusters.clone()).unwrap_or_default();
    let is_remote = own.is_some_and(|own| names.iter().any(|name| name != own));
    match names.len() > 1 || is_remote {
        true => Err(not_part("the replication to other clusters")),
        false => Ok(names),
    }
}

/// The same for a namespace, which may be given to another cluster that exists: a peer serves it then, or this one goes on.
pub(super) async fn check_clusters(service: &BrokerService, clusters: &Value) -> AdminResult<()> {
    Ok(service.store.check_clusters(&check_replication(clusters, None)?).await?)
}

/// 204 for what is not set.
pub(super) fn or_nothing(value: Option<Value>) -> Response {
    value.map_or_else(|| NoContent.into_response(), |value| Json(value).into_response())
}

/// The object below a property; made anew if there is none.
pub(super) fn object_at<'a>(
    record: &'a mut Map<String, Value>,
    property: &str,
) -> &'a mut Map<String, Value> {
    let value = record.entry(property).or_insert(Value::Null);
    if !value.is_object() {
        *value = json!({});
    }
    value.as_object_mut().expect("made an object just above")
}
