//! Serves `/admin/v3/transactions`, which shows and aborts transactions, and the requests that brokers send each
//! other about them.
//!
//! A superuser sees every transaction. A tenant's administrator sees those that use the tenant's topics or groups,
//! with only those participants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::{Extension, Json};
use magnetar_broker_core::access::{Caller, Denied, Permission};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions::{
    self, COORDINATORS, Description, Overview, PEER_PATH, Request, Response,
};
use magnetar_broker_topic::Why;
use magnetar_broker_topic::transactions::{
    OpenTransaction, Outcome, Participant, TransactionError, TransactionId, TransactionStats,
};
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, InPath, Last, Params, Subscription, Topic};
use super::routes::Requirement::{Broker, Login, Lookup, Superuser};
use super::routes::{get, post};
use super::survey::Alert;
use super::{Routes, Service};

/// Age at which an open transaction raises an alert in the console. It is the clients' default timeout.
const ALERT_AGE_MS: u64 = 60_000;
const ALERTS_MAX: usize = 10;

/// Timeout for asking the coordinators. A broker that does not respond has an alert of its own.
const ALERTS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Routes {
    let without_log = |what: &'static str| {
        get(Login, move || async move {
            AdminError::new(
                StatusCode::NOT_IMPLEMENTED,
                format!("this request is not part of Magnetar; {what}"),
            )
        })
    };
    let routes = Routes::new()
        .route("/coordinators", get(Superuser, coordinators))
        .route("/coordinatorStats", get(Superuser, coordinator_stats).query(&["coordinatorId"]))
        .route("/slowTransactions/{age_ms}", get(Login, slow).query(&["coordinatorId"]))
        .route("/transactionMetadata/{coordinator}/{number}", get(Login, describe))
        .route("/abortTransaction/{coordinator}/{number}", post(Login, abort))
        .route("/transactionCoordinator/replicas", post(Superuser, scale))
        .route("/transactionBufferStats/{tenant}/{namespace}/{topic}", get(Lookup, topic_stats))
        .route(
            "/transactionInBufferStats/{tenant}/{namespace}/{topic}/{coordinator}/{number}",
            get(Lookup, in_topic),
        )
        .route(
            "/pendingAckStats/{tenant}/{namespace}/{topic}/{subscription}",
            get(Lookup, subscription_stats),
        )
        .route(
            "/transactionInPendingAckStats/{tenant}/{namespace}/{topic}/{subscription}/{coordinator}/{number}",
            get(Lookup, in_subscription),
        )
        .route(
            "/coordinatorInternalStats/{*rest}",
            without_log("use `topics stats-internal` on a partition of pulsar/system/transaction_coordinator_assign"),
        )
        .route(
            "/transactionBufferInternalStats/{*rest}",
            without_log("a topic stores its transactions in its own log, so use `topics stats-internal`"),
        )
        .route(
            "/pendingAckInternalStats/{*rest}",
            without_log("pending acknowledgements are stored in the cursor, so use `topics stats-internal`"),
        )
        .route(
            "/positionStatsInPendingAck/{*rest}",
            without_log("`transactions pending-ack-stats` lists the pending acknowledgements"),
        );
    Routes::new().nest("/admin/v3/transactions", routes).route(PEER_PATH, post(Broker, serve_peer))
}

#[derive(Deserialize)]
struct IdPath {
    coordinator: u64,
    number: u64,
}

impl IdPath {
    fn id(&self) -> TransactionId {
        TransactionId { coordinator: self.coordinator, number: self.number }
    }
}

impl From<TransactionError> for AdminError {
    fn from(error: TransactionError) -> Self {
        let status = match error {
            TransactionError::NotFound => StatusCode::NOT_FOUND,
            _ if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::CONFLICT,
        };
        AdminError::new(status, error.to_string())
    }
}

/// Returns an alert for each of the oldest transactions that hold something up.
pub(super) async fn alerts(service: &Arc<BrokerService>) -> Vec<Alert> {
    let Ok(Ok(overviews)) = tokio::time::timeout(ALERTS_TIMEOUT, transactions::overviews(service)).await
    else {
        return Vec::new();
    };
    let now_ms = service.clock.unix_ms();
    let mut old = Vec::from_iter(overviews.into_values().flat_map(|overview| overview.oldest));
    old.retain(|found| found.info.began_ms + ALERT_AGE_MS <= now_ms);
    old.sort_unstable_by_key(|found| found.info.began_ms);
    let alert = |found: Description| {
        // Topics sort before subscriptions and groups.
        let (what, topic) = match found.participants.into_iter().next()? {
            Participant::Topic(topic) => (format!("the readers of {topic}"), Some(topic)),
            Participant::Subscription { topic, name } => {
                (format!("messages of subscription {name} of {topic}"), Some(topic))
            }
            Participant::Group { name, .. } => (format!("the offsets of group {name}"), None),
        };
        let advice = with_name(&found.info.explain(now_ms), found.info.id, found.producer.as_deref());
        let advice = format!("They wait for {advice}");
        Some(Alert { what: format!("A transaction holds up {what}"), advice, topic })
    };
    old.into_iter().filter_map(alert).take(ALERTS_MAX).collect()
}

/// Adds Kafka's transactional id to a text that names a transaction.
fn with_name(text: &str, id: TransactionId, transactional_id: Option<&str>) -> String {
    let Some(name) = transactional_id else { return text.to_owned() };
    let named = format!("transaction {name:?} {id}");
    text.replacen(&format!("transaction {id}"), &named, 1)
}

/// Completes a diagnosis that blames an open transaction with what only its coordinator knows.
pub(super) async fn name_in(service: &Arc<BrokerService>, why: &mut Why) {
    let Some(id) = blamed_in(&why.because) else { return };
    why.evidence["transaction"] = json!({ "coordinator": id.coordinator, "number": id.number });
    let describe = transactions::call(service, id.coordinator, Request::Describe(id.number));
    if let Ok(Ok(Response::Described(found))) = tokio::time::timeout(ALERTS_TIMEOUT, describe).await {
        why.because = with_name(&why.because, id, found.producer.as_deref());
    }
}

/// Reads a transaction's id from the command that a diagnosis suggests. The diagnosis may come from an earlier release.
fn blamed_in(because: &str) -> Option<TransactionId> {
    let (_, flags) = because.split_once("transactions abort-transaction -m ")?;
    let (coordinator, number) = flags.split_once('`')?.0.split_once(" -l ")?;
    Some(TransactionId { coordinator: coordinator.parse().ok()?, number: number.parse().ok()? })
}

async fn serve_peer(service: Service, body: Body) -> AdminResult<Json<Result<Response, TransactionError>>> {
    Ok(Json(transactions::serve_peer(&service, body.json()?).await))
}

async fn coordinators(service: Service) -> AdminResult<Json<Vec<Value>>> {
    let owners = transactions::assignments(&service).await?;
    let info = |(id, owner): (u32, &Option<_>)| json!({"id": id, "brokerServiceUrl": owner.as_ref().map(|owner: &magnetar_broker_core::namespace::Owner| &owner.broker_url)});
    Ok(Json((0..).zip(owners.iter()).map(info).collect()))
}

/// Returns the coordinator that the request's query selects, if it selects one.
fn selected(params: &Params) -> AdminResult<Option<u32>> {
    let parse = |text: &str| {
        text.parse()
            .ok()
            .filter(|id| *id < COORDINATORS)
            .ok_or_else(|| AdminError::not_found(format!("transaction coordinator {text:?}")))
    };
    params.get("coordinatorId").map(parse).transpose()
}

async fn coordinator_stats(service: Service, params: Params) -> AdminResult<Json<Value>> {
    let only = selected(&params)?;
    let mut overviews = transactions::overviews(&service).await?;
    let mut stats = |id| {
        let Overview { active, oldest, next_number, .. } = overviews.remove(&id).unwrap_or_default();
        let first_active = oldest.first().map_or(next_number, |oldest| oldest.info.id.number);
        json!({"state": "Ready", "leastSigBits": next_number.saturating_sub(1), "lowWaterMark": first_active.saturating_sub(1), "ongoingTxnSize": active})
    };
    Ok(Json(match only {
        Some(id) => stats(id),
        None => (0..COORDINATORS).map(|id| (id.to_string(), stats(id))).collect(),
    }))
}

async fn scale(body: Body) -> AdminResult<StatusCode> {
    if body.json::<u32>()? != COORDINATORS {
        return Err(AdminError::precondition(format!(
            "the number of transaction coordinators is fixed at {COORDINATORS}"
        )));
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn is_permitted(service: &BrokerService, caller: &Caller, permission: Permission) -> AdminResult<bool> {
    match service.access.check(caller, &permission).await {
        Ok(()) => Ok(true),
        Err(Denied::Forbidden { .. }) => Ok(false),
        Err(Denied::Unknown(error)) => Err(error.into()),
    }
}

/// Removes the participants that the caller does not administer. Returns `None` if it may not see the transaction.
async fn visible(
    service: &BrokerService,
    caller: &Caller,
    mut found: Description,
) -> AdminResult<Option<Description>> {
    if is_permitted(service, caller, Permission::Superuser).await? {
        return Ok(Some(found));
    }
    let mut administers = BTreeMap::new();
    for participant in std::mem::take(&mut found.participants) {
        let (Participant::Topic(name)
        | Participant::Subscription { topic: name, .. }
        | Participant::Group { name, .. }) = &participant;
        let path = name
            .split_once("://")
            .filter(|_| !matches!(participant, Participant::Group { .. }))
            .map_or(&**name, |(_, path)| path);
        let tenant = path.split('/').next().unwrap_or_default().to_owned();
        if !administers.contains_key(&tenant) {
            administers.insert(
                tenant.clone(),
                is_permitted(service, caller, Permission::Administer(tenant.clone())).await?,
            );
        }
        found.participants.extend(administers[&tenant].then_some(participant));
    }
    Ok(Some(found).filter(|found| !found.participants.is_empty()))
}

async fn find(service: &Arc<BrokerService>, caller: &Caller, id: TransactionId) -> AdminResult<Description> {
    let found = match transactions::call(service, id.coordinator, Request::Describe(id.number)).await {
        Ok(Response::Described(found)) => visible(service, caller, found).await?,
        Ok(_) | Err(TransactionError::NotFound) => None,
        Err(error) => return Err(error.into()),
    };
    found.ok_or_else(|| AdminError::not_found(format!("open transaction {id}")))
}

/// Returns Pulsar's `TransactionMetadata`, with Kafka's transactional id and groups in addition.
fn metadata(found: Description) -> Value {
    let status = match found.outcome {
        None => "OPEN",
        Some(Outcome::Committed) => "COMMITTING",
        Some(Outcome::Aborted) => "ABORTING",
    };
    let mut metadata = json!({
        "txnId": found.info.id.to_string(),
        "status": status,
        "openTimestamp": found.info.began_ms,
        "timeoutAt": found.info.timeout_ms,
        "owner": found.info.role,
        "transactionalId": found.producer,
        "producedPartitions": {},
        "ackedPartitions": {},
    });
    let mut groups = Vec::new();
    for participant in found.participants {
        match participant {
            Participant::Topic(topic) => {
                metadata["producedPartitions"][topic] = json!({"aborted": status == "ABORTING"})
            }
            Participant::Subscription { topic, name } => metadata["ackedPartitions"][topic][name] = json!({}),
            Participant::Group { name, .. } => groups.push(name),
        }
    }
    metadata["groups"] = groups.into();
    metadata
}

async fn describe(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<Value>> {
    Ok(Json(metadata(find(&service, &caller, path.id()).await?)))
}

async fn abort(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(path): InPath<IdPath>,
) -> AdminResult<StatusCode> {
    find(&service, &caller, path.id()).await?;
    transactions::call(&service, path.coordinator, Request::Abort(path.number)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the transactions that began at least `age_ms` ago. Each coordinator reports only its oldest ones.
async fn slow(
    service: Service,
    Extension(caller): Extension<Caller>,
    Last(age_ms): Last<u64>,
    params: Params,
) -> AdminResult<Json<BTreeMap<String, Value>>> {
    let only = selected(&params)?;
    let overviews = transactions::overviews(&service)
        .await?
        .into_iter()
        .filter(|(id, _)| only.is_none_or(|only| only == *id));
    let began_by_ms = service.clock.unix_ms().saturating_sub(age_ms);
    let old = Vec::from_iter(
        overviews
            .flat_map(|(_, overview)| overview.oldest)
            .filter(|found| found.info.began_ms <= began_by_ms),
    );
    let mut listed = BTreeMap::new();
    for found in old {
        listed.extend(
            visible(&service, &caller, found)
                .await?
                .map(|found| (found.info.id.to_string(), metadata(found))),
        );
    }
    Ok(Json(listed))
}

async fn stats_of(service: &Arc<BrokerService>, topic: &TopicName) -> AdminResult<TransactionStats> {
    if !service.store.topic_exists(topic).await? {
        return Err(AdminError::not_found(format!("topic {topic}"))
            .with_hint("name one partition of a partitioned topic"));
    }
    Ok(transactions::topic_stats(service, topic).await?)
}

async fn topic_stats(service: Service, Topic(topic): Topic) -> AdminResult<Json<Value>> {
    let stats = stats_of(&service, &topic).await?;
    let with_entries =
        stats.open.iter().filter_map(|open| Some((open.id.to_string(), open.first_position.as_ref()?)));
    let start_positions = BTreeMap::from_iter(with_entries);
    Ok(Json(json!({
        "state": "Ready",
        "maxReadPosition": stats.stable_position,
        "ongoingTxnSize": start_positions.len(),
        "startPositions": start_positions,
        "totalCommittedTransactions": stats.commits,
        "totalAbortedTransactions": stats.aborts,
        "abortedEntries": stats.aborted_entries,
    })))
}

async fn open_in(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    id: TransactionId,
) -> AdminResult<Option<OpenTransaction>> {
    Ok(stats_of(service, topic).await?.open.into_iter().find(|open| open.id == id))
}

async fn in_topic(
    service: Service,
    Topic(topic): Topic,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<Value>> {
    let open = open_in(&service, &topic, path.id()).await?;
    let is_aborted = open.as_ref().is_some_and(|open| open.outcome == Some(Outcome::Aborted));
    Ok(Json(json!({"startPosition": open.and_then(|open| open.first_position), "aborted": is_aborted})))
}

async fn subscription_stats(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<Value>> {
    let open = stats_of(&service, &topic).await?.open;
    let counts = BTreeMap::from_iter(
        open.iter().filter_map(|open| Some((open.id.to_string(), open.pending_acks.get(&name)?.entries))),
    );
    Ok(Json(json!({"state": "Ready", "ongoingTxnSize": counts.len(), "pendingEntries": counts})))
}

async fn in_subscription(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<Value>> {
    let pending = open_in(&service, &topic, path.id())
        .await?
        .and_then(|mut open| open.pending_acks.remove(&name))
        .unwrap_or_default();
    Ok(Json(json!({"cumulativeAckPosition": pending.cumulative_position, "pendingEntries": pending.entries})))
}
