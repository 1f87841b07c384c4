//! Serves `/admin/v3/transactions`, which shows and aborts transactions, and the requests that brokers send each
//! other about them.
//!
//! A superuser sees every transaction. A tenant's administrator sees those that use the tenant's topics or groups,
//! with only those participants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::coordinator;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions::{self, Description, Overview, Request, Response, STATE_TOPIC};
use magnetar_broker_metadata::access::{Caller, Denied, Permission};
use magnetar_broker_topic::Why;
use magnetar_broker_topic::transactions::{
    OpenTransaction, Outcome, Participant, TransactionError, TransactionId, TransactionStats,
};
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Last, Params, Subscription, Topic};
use crate::http::routes::Requirement::{AnyAdmin, Login, Lookup, Superuser};
use crate::http::routes::{get, post, undescribed};
use crate::http::targets::administered_tenants;
use crate::survey::Alert;
use crate::{Routes, Service};

/// Age at which an open transaction raises an alert in the console. It is the clients' default timeout.
const ALERT_AGE_MS: u64 = 60_000;
const ALERTS_MAX: usize = 10;
/// The only state that is reported for a coordinator or a topic. One that is not ready returns an error.
const READY: &str = "Ready";

/// Timeout for asking the coordinators.
const ALERTS_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Routes {
    let without_log = |what: &'static str| {
        undescribed(&[Method::GET], Login, move || async move {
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
        .route("/abortTransaction/{coordinator}/{number}", post(AnyAdmin, abort).warning("No consumer receives the messages of the transaction."))
        .route("/transactionCoordinator/replicas", post(Superuser, scale).warning("The number of coordinators cannot be lowered afterwards."))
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
    Routes::new().nest("/admin/v3/transactions", routes)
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

/// Returns an alert for each of the oldest transactions that hold something up. The error is a warning that they are unknown.
pub(crate) async fn alerts(service: &Arc<BrokerService>) -> Result<Vec<Alert>, Alert> {
    let asking = transactions::overviews(&service.transactions);
    let overviews = match tokio::time::timeout(ALERTS_TIMEOUT, asking).await {
        Ok(Ok(overviews)) => overviews,
        Ok(Err(error)) => return Err(unknown_alert(&error.to_string())),
        Err(_) => {
            return Err(unknown_alert(&format!("a coordinator did not respond within {ALERTS_TIMEOUT:?}")));
        }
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
        Some(Alert { what: format!("A transaction holds up {what}"), advice, topic, is_failure: false })
    };
    Ok(old.into_iter().filter_map(alert).take(ALERTS_MAX).collect())
}

fn unknown_alert(reason: &str) -> Alert {
    Alert {
        what: "It is unknown whether a transaction holds up readers".to_owned(),
        advice: format!("{reason}; `magnetar admin topics why TOPIC` checks one topic"),
        topic: None,
        is_failure: false,
    }
}

/// Adds Kafka's transactional id to a text that names a transaction.
fn with_name(text: &str, id: TransactionId, transactional_id: Option<&str>) -> String {
    let Some(name) = transactional_id else { return text.to_owned() };
    let named = format!("transaction {name:?} {id}");
    text.replacen(&format!("transaction {id}"), &named, 1)
}

/// Completes a diagnosis that blames an open transaction with what only its coordinator knows.
pub(crate) async fn name_in(service: &Arc<BrokerService>, why: &mut Why) {
    let Some(id) = blamed_in(&why.because) else { return };
    why.evidence["transaction"] = json!({ "coordinator": id.coordinator, "number": id.number });
    let describe = transactions::call(&service.transactions, id.coordinator, Request::Describe(id.number));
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

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Coordinator {
    id: u32,
    broker_service_url: Option<String>,
}

async fn coordinators(service: Service) -> AdminResult<Json<Vec<Coordinator>>> {
    let owners = transactions::assignments(&service.transactions).await?;
    let mut coordinators = Vec::new();
    for (id, owner) in (0..).zip(owners.iter()) {
        coordinators.push(Coordinator {
            id,
            broker_service_url: owner.as_ref().map(|owner| owner.broker_url.clone()),
        });
    }
    Ok(Json(coordinators))
}

/// Returns the coordinator that the request's query selects, if it selects one.
fn selected(params: &Params, count: u32) -> AdminResult<Option<u32>> {
    let parse = |text: &str| {
        text.parse()
            .ok()
            .filter(|id| *id < count)
            .ok_or_else(|| AdminError::not_found(format!("transaction coordinator {text:?}")))
    };
    params.get("coordinatorId").map(parse).transpose()
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CoordinatorStats {
    state: &'static str,
    least_sig_bits: u64,
    low_water_mark: u64,
    ongoing_txn_size: u64,
}

/// The statistics of the coordinator that the query selects, or else those of all by their ids.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum SelectedCoordinators {
    One(CoordinatorStats),
    All(BTreeMap<String, CoordinatorStats>),
}

async fn coordinator_stats(service: Service, params: Params) -> AdminResult<Json<SelectedCoordinators>> {
    let count = STATE_TOPIC.read_count(&service).await?;
    let only = selected(&params, count)?;
    let mut overviews = transactions::overviews(&service.transactions).await?;
    let mut stats = |id| {
        let Overview { active, oldest, next_number, .. } = overviews.remove(&id).unwrap_or_default();
        let first_active = oldest.first().map_or(next_number, |oldest| oldest.info.id.number);
        CoordinatorStats {
            state: READY,
            least_sig_bits: next_number.saturating_sub(1),
            low_water_mark: first_active.saturating_sub(1),
            ongoing_txn_size: active,
        }
    };
    Ok(Json(match only {
        Some(id) => SelectedCoordinators::One(stats(id)),
        None => SelectedCoordinators::All((0..count).map(|id| (id.to_string(), stats(id))).collect()),
    }))
}

async fn scale(service: Service, body: JsonBody<u32>) -> AdminResult<NoContent> {
    let count = body.json()?;
    coordinator::raise(&service, STATE_TOPIC, count).await?;
    Ok(NoContent)
}

async fn is_permitted(node: &Node, caller: &Caller, permission: Permission) -> AdminResult<bool> {
    match node.access.check(caller, &permission).await {
        Ok(()) => Ok(true),
        Err(Denied::Forbidden { .. }) => Ok(false),
        Err(Denied::Unknown(error)) => Err(error.into()),
    }
}

/// Removes the participants that the caller does not administer. Returns `None` if it may not see the transaction.
async fn visible(node: &Node, caller: &Caller, mut found: Description) -> AdminResult<Option<Description>> {
    if is_permitted(node, caller, Permission::Superuser).await? {
        return Ok(Some(found));
    }
    let mut administers = BTreeMap::new();
    for participant in std::mem::take(&mut found.participants) {
        let tenant = transactions::tenant_of(&participant).to_owned();
        if !administers.contains_key(&tenant) {
            administers.insert(
                tenant.clone(),
                is_permitted(node, caller, Permission::Administer(tenant.clone())).await?,
            );
        }
        found.participants.extend(administers[&tenant].then_some(participant));
    }
    Ok(Some(found).filter(|found| !found.participants.is_empty()))
}

async fn find(service: &Arc<BrokerService>, caller: &Caller, id: TransactionId) -> AdminResult<Description> {
    let found =
        match transactions::call(&service.transactions, id.coordinator, Request::Describe(id.number)).await {
            Ok(Response::Described(found)) => visible(service, caller, found).await?,
            Ok(_) | Err(TransactionError::NotFound) => None,
            Err(error) => return Err(error.into()),
        };
    found.ok_or_else(|| AdminError::not_found(format!("open transaction {id}")))
}

/// An open transaction as Pulsar describes it, with Kafka's transactional id and groups in addition.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TransactionMetadata {
    txn_id: String,
    status: &'static str,
    open_timestamp: u64,
    /// The timeout in milliseconds.
    timeout_at: u64,
    owner: Option<String>,
    transactional_id: Option<String>,
    produced_partitions: BTreeMap<String, ProducedPartition>,
    /// The subscriptions of each topic in which the transaction has acknowledged messages.
    acked_partitions: BTreeMap<String, BTreeMap<String, AckedSubscription>>,
    groups: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct ProducedPartition {
    aborted: bool,
}

#[derive(Serialize, JsonSchema)]
struct AckedSubscription {}

fn metadata(found: Description) -> TransactionMetadata {
    let status = match found.outcome {
        None => "OPEN",
        Some(Outcome::Committed) => "COMMITTING",
        Some(Outcome::Aborted) => "ABORTING",
    };
    let mut metadata = TransactionMetadata {
        txn_id: found.info.id.to_string(),
        status,
        open_timestamp: found.info.began_ms,
        timeout_at: found.info.timeout_ms,
        owner: found.info.role,
        transactional_id: found.producer,
        produced_partitions: BTreeMap::new(),
        acked_partitions: BTreeMap::new(),
        groups: Vec::new(),
    };
    let aborted = found.outcome == Some(Outcome::Aborted);
    for participant in found.participants {
        match participant {
            Participant::Topic(topic) => {
                metadata.produced_partitions.insert(topic, ProducedPartition { aborted });
            }
            Participant::Subscription { topic, name } => {
                metadata.acked_partitions.entry(topic).or_default().insert(name, AckedSubscription {});
            }
            Participant::Group { name, .. } => metadata.groups.push(name),
        }
    }
    metadata
}

async fn describe(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<TransactionMetadata>> {
    Ok(Json(metadata(find(&service, &caller, path.id()).await?)))
}

async fn abort(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(path): InPath<IdPath>,
) -> AdminResult<NoContent> {
    find(&service, &caller, path.id()).await?;
    transactions::call(&service.transactions, path.coordinator, Request::Abort(path.number)).await?;
    Ok(NoContent)
}

/// Returns the request for the transactions that the caller may see, so that no other tenant's take their places.
async fn listing_for(node: &Node, caller: &Caller) -> AdminResult<Request> {
    let mut administered = node.access.administered_by(caller);
    if administered.includes(None).await? {
        return Ok(Request::Overview);
    }
    Ok(Request::OldestOf(BTreeSet::from_iter(administered_tenants(node, caller).await?)))
}

/// Lists the transactions that began at least `age_ms` ago. Each coordinator reports only its oldest ones.
async fn slow(
    service: Service,
    Extension(caller): Extension<Caller>,
    Last(age_ms): Last<u64>,
    params: Params,
) -> AdminResult<Json<BTreeMap<String, TransactionMetadata>>> {
    let only = selected(&params, STATE_TOPIC.read_count(&service).await?)?;
    let overviews = transactions::overviews_of(&service.transactions, &listing_for(&service, &caller).await?)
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
    Ok(transactions::topic_stats(&service.transactions, topic).await?)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TransactionBufferStats {
    state: &'static str,
    max_read_position: String,
    ongoing_txn_size: usize,
    /// The position of each open transaction's first entry.
    start_positions: BTreeMap<String, String>,
    total_committed_transactions: u64,
    total_aborted_transactions: u64,
    aborted_entries: u64,
}

async fn topic_stats(service: Service, Topic(topic): Topic) -> AdminResult<Json<TransactionBufferStats>> {
    let stats = stats_of(&service, &topic).await?;
    let with_entries =
        stats.open.into_iter().filter_map(|open| Some((open.id.to_string(), open.first_position?)));
    let start_positions = BTreeMap::from_iter(with_entries);
    Ok(Json(TransactionBufferStats {
        state: READY,
        max_read_position: stats.stable_position,
        ongoing_txn_size: start_positions.len(),
        start_positions,
        total_committed_transactions: stats.commits,
        total_aborted_transactions: stats.aborts,
        aborted_entries: stats.aborted_entries,
    }))
}

async fn open_in(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    id: TransactionId,
) -> AdminResult<Option<OpenTransaction>> {
    Ok(stats_of(service, topic).await?.open.into_iter().find(|open| open.id == id))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TransactionInTopic {
    start_position: Option<String>,
    aborted: bool,
}

async fn in_topic(
    service: Service,
    Topic(topic): Topic,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<TransactionInTopic>> {
    let open = open_in(&service, &topic, path.id()).await?;
    let aborted = open.as_ref().is_some_and(|open| open.outcome == Some(Outcome::Aborted));
    Ok(Json(TransactionInTopic { start_position: open.and_then(|open| open.first_position), aborted }))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PendingAckStats {
    state: &'static str,
    ongoing_txn_size: usize,
    /// The number of entries that each open transaction has acknowledged.
    pending_entries: BTreeMap<String, usize>,
}

async fn subscription_stats(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<PendingAckStats>> {
    let open = stats_of(&service, &topic).await?.open;
    let counts = BTreeMap::from_iter(
        open.iter().filter_map(|open| Some((open.id.to_string(), open.pending_acks.get(&name)?.entries))),
    );
    Ok(Json(PendingAckStats { state: READY, ongoing_txn_size: counts.len(), pending_entries: counts }))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TransactionInSubscription {
    cumulative_ack_position: Option<String>,
    pending_entries: usize,
}

async fn in_subscription(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    InPath(path): InPath<IdPath>,
) -> AdminResult<Json<TransactionInSubscription>> {
    let pending = open_in(&service, &topic, path.id())
        .await?
        .and_then(|mut open| open.pending_acks.remove(&name))
        .unwrap_or_default();
    Ok(Json(TransactionInSubscription {
        cumulative_ack_position: pending.cumulative_position,
        pending_entries: pending.entries,
    }))
}
