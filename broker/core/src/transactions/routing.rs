//! Carries requests to coordinators, and outcomes to participants, on whichever broker they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_cluster::groups::Groups;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::Purpose;
use magnetar_broker_topic::transactions::{
    Claim, Decision, Outcome, Participant, Status, TransactionError, TransactionId, TransactionInfo,
    TransactionStats,
};
use magnetar_common::backoff::Backoff;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

use super::branch::{Actor, Branch, BranchName, Step};
use super::{Description, Local, Overview, STATE_TOPIC, Transactions, timeout_limit};

pub const PEER: Endpoint<PeerRequest, Result<Response, TransactionError>> =
    Endpoint::new(Route::Transactions);

/// Timeout of one attempt. It ends the wait for a broker that is paused or cut off, whose bundles move after 3 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for which a request to a coordinator is retried. It covers the takeover after a crash.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a request is retried. It doubles after each failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// A request to a coordinator of any broker. Every request can be repeated. A number names a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replies with [`Response::Joined`].
    Join(Claim, Participant),
    /// Replies with [`Response::Status`].
    Status(u64),
    /// Replies with [`Response::Described`].
    Describe(u64),
    /// Replies with [`Response::Overview`].
    Overview,
    Abort(u64),
    ForgetNamespace(String),
    /// Begins a transaction for a client whose protocol knows no coordinators. Replies with [`Response::Begun`]. If the
    /// request is repeated, the earlier transaction stays empty and times out.
    Begin {
        role: Option<String>,
        timeout_ms: u64,
    },
    End {
        number: u64,
        role: Option<String>,
        outcome: Outcome,
    },
    /// Makes commits wait for at most this time, so that a backup sees each transaction wholly or not at all.
    PauseCommits {
        token: u64,
        time: Duration,
    },
    /// Fails unless the pause has lasted until now.
    ResumeCommits {
        token: u64,
    },
    /// Replies with a [`Response::Overview`] that has only the oldest transactions of these tenants.
    OldestOf(BTreeSet<String>),
    /// Replies with [`Response::Branch`]. This request and the following ones need format version 6.
    StepBranch(BranchName, Actor, Step),
    /// Replies with [`Response::Sends`] for the part with this index.
    ReadBranch(BranchName, Actor, usize),
    /// Replies with [`Response::Branches`] for this namespace.
    BranchesInDoubt(String),
    /// Works like [`Self::Join`], for a topic that has received the end of no later transaction of the claim's producer.
    JoinAfter(TransactionId, Claim, Participant),
}

impl Request {
    /// Returns the full name of the producer or the XA branch that the request is about.
    fn name(&self) -> Option<String> {
        match self {
            Request::Join(Claim::Producer { name, .. }, _)
            | Request::JoinAfter(_, Claim::Producer { name, .. }, _) => Some(name.clone()),
            Request::StepBranch(name, ..) | Request::ReadBranch(name, ..) => Some(name.full()),
            _ => None,
        }
    }
}

/// The coordinator to which a request goes.
#[derive(Clone, Copy)]
enum Target<'a> {
    Number(u64),
    Name(&'a str),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    Begun(TransactionId),
    Joined(TransactionInfo),
    Status(Status),
    Described(Description),
    Overview(Overview),
    Topic(TransactionStats),
    Done,
    Branch(Option<Branch>),
    Sends(String),
    Branches(Vec<(String, Branch)>),
}

/// A request to the broker that serves a coordinator or a participant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    Coordinator(u32, Request),
    End(Participant, Decision),
    /// Replies with [`Response::Topic`] for the topic with this full name.
    TopicStats(String),
}

pub(super) fn unavailable(reason: impl ToString) -> TransactionError {
    TransactionError::Unavailable(reason.to_string())
}

fn unexpected(response: &Response) -> TransactionError {
    unavailable(format!("the coordinator sent an unexpected response: {response:?}"))
}

/// Verifies a claim with its coordinator. On success, the participant is durably part of the transaction.
/// `seen` is the transaction of [`Request::JoinAfter`].
#[magnetar_common::boxed]
pub async fn join(
    transactions: &Arc<Transactions>,
    claim: Claim,
    participant: Participant,
    seen: Option<TransactionId>,
) -> Result<TransactionInfo, TransactionError> {
    let target = match &claim {
        Claim::Id { id, .. } => Target::Number(id.coordinator),
        Claim::Producer { name, .. } => Target::Name(name),
    };
    let request = match seen.filter(|_| knows_join_after(&transactions.node)) {
        Some(seen) => Request::JoinAfter(seen, claim.clone(), participant.clone()),
        None => Request::Join(claim.clone(), participant.clone()),
    };
    let (_, response) = call_target(transactions, target, request).await?;
    match response {
        Response::Joined(info) => {
            timeout_limit::check(&transactions.node, &participant, &info).await.map(|()| info)
        }
        other => Err(unexpected(&other)),
    }
}

/// Returns whether every broker understands [`Request::JoinAfter`]. The request stores nothing, so it needs no finalised upgrade.
fn knows_join_after(node: &Node) -> bool {
    let Some(cluster) = &node.cluster else { return true };
    cluster.directory().now().values().all(|broker| {
        FormatVersion::announced(broker.protocols.get(format_version::PROPERTY)) >= FormatVersion::JOIN_AFTER
    })
}

#[magnetar_common::boxed]
pub async fn status(transactions: &Arc<Transactions>, id: TransactionId) -> Result<Status, TransactionError> {
    match call(transactions, id.coordinator, Request::Status(id.number)).await {
        Ok(Response::Status(status)) => Ok(status),
        Ok(other) => Err(unexpected(&other)),
        // The topic was restored from a cluster with more coordinators. An unknown transaction counts as aborted.
        Err(TransactionError::NotFound) => Ok(Status::Ended(Outcome::Aborted)),
        Err(error) => Err(error),
    }
}

/// Returns the state of the transactions in an existing topic of any broker.
#[magnetar_common::boxed]
pub async fn topic_stats(
    transactions: &Arc<Transactions>,
    topic: &TopicName,
) -> Result<TransactionStats, TransactionError> {
    match at_owner(transactions, topic, &PeerRequest::TopicStats(topic.to_string())).await? {
        Response::Topic(stats) => Ok(stats),
        other => Err(unexpected(&other)),
    }
}

/// Returns the state of each coordinator that has ever been used, by its number.
pub async fn overviews(
    transactions: &Arc<Transactions>,
) -> Result<BTreeMap<u32, Overview>, TransactionError> {
    overviews_of(transactions, &Request::Overview).await
}

/// Works like [`overviews`], for any request that is answered with an overview.
#[magnetar_common::boxed]
pub async fn overviews_of(
    transactions: &Arc<Transactions>,
    request: &Request,
) -> Result<BTreeMap<u32, Overview>, TransactionError> {
    let overview = |(shard, response): (u32, Response)| match response {
        Response::Overview(overview) => Ok((shard, overview)),
        other => Err(unexpected(&other)),
    };
    call_all(transactions, request).await?.into_iter().map(overview).collect()
}

/// Sends a request to each coordinator that has ever been used, and returns the responses by the coordinators' numbers.
#[magnetar_common::boxed]
pub async fn call_all(
    transactions: &Arc<Transactions>,
    request: &Request,
) -> Result<BTreeMap<u32, Response>, TransactionError> {
    if transactions.node.store.partitions(&STATE_TOPIC.topic_name()).await.map_err(unavailable)?.is_none() {
        return Ok(BTreeMap::new());
    }
    let ask = |shard| async move {
        if !transactions
            .node
            .store
            .topic_exists(&STATE_TOPIC.shard_topic(shard))
            .await
            .map_err(unavailable)?
        {
            return Ok(None);
        }
        call(transactions, shard.into(), request.clone()).await.map(|response| Some((shard, response)))
    };
    let count = STATE_TOPIC.read_count(&transactions.node).await.map_err(unavailable)?;
    Ok(try_join_all((0..count).map(ask)).await?.into_iter().flatten().collect())
}

/// Sends a request to a coordinator, and retries it for a few seconds while the coordinator is unavailable.
#[magnetar_common::boxed]
pub async fn call(
    transactions: &Arc<Transactions>,
    coordinator: u64,
    request: Request,
) -> Result<Response, TransactionError> {
    call_target(transactions, Target::Number(coordinator), request).await.map(|(_, response)| response)
}

/// Works like [`call`], for the coordinator of a named producer or an XA branch. Also returns that coordinator's number.
#[magnetar_common::boxed]
pub async fn call_for_name(
    transactions: &Arc<Transactions>,
    name: &str,
    request: Request,
) -> Result<(u64, Response), TransactionError> {
    call_target(transactions, Target::Name(name), request).await
}

async fn call_target(
    transactions: &Arc<Transactions>,
    target: Target<'_>,
    request: Request,
) -> Result<(u64, Response), TransactionError> {
    let deadline = transactions.node.clock.now() + RETRY_TIMEOUT;
    let mut backoff = BACKOFF;
    loop {
        match attempt(transactions, target, request.clone()).await {
            Err(error)
                if error.is_transient() && transactions.node.clock.now() + backoff.delay() < deadline => {}
            result => return result,
        }
        if !backoff.has_failed() {
            // No broker serves the topic before it exists. The next attempt reports any lasting failure.
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, STATE_TOPIC.create(&transactions.node)).await;
        }
        transactions.node.clock.sleep(backoff.after_failure()).await;
    }
}

async fn attempt(
    transactions: &Arc<Transactions>,
    target: Target<'_>,
    request: Request,
) -> Result<(u64, Response), TransactionError> {
    let shard = match target {
        Target::Number(coordinator) => transactions.existing_shard(coordinator).await?,
        Target::Name(name) => transactions.locate(name).await?,
    };
    let request = PeerRequest::Coordinator(shard, request);
    let response = at_owner(transactions, &STATE_TOPIC.shard_topic(shard), &request).await?;
    Ok((shard.into(), response))
}

/// Makes one attempt to record an outcome at a topic or a group. A deleted one confirms.
pub(super) async fn end_at(
    transactions: &Arc<Transactions>,
    recipient: &Participant,
    decision: Decision,
) -> Result<(), TransactionError> {
    let topic = match recipient {
        Participant::Topic(topic) | Participant::Subscription { topic, .. } => {
            topic.parse().map_err(unavailable)?
        }
        Participant::Group { protocol, name } => {
            groups_of(transactions, protocol)?.state_topic_of(name).await.map_err(unavailable)?
        }
    };
    match at_owner(transactions, &topic, &PeerRequest::End(recipient.clone(), decision)).await {
        // Only the missing record counts, because a topic whose deletion has merely begun may still survive.
        Err(_) if matches!(transactions.node.store.topic_exists(&topic).await, Ok(false)) => Ok(()),
        result => result.map(drop),
    }
}

fn groups_of<'a>(transactions: &'a Transactions, protocol: &str) -> Result<&'a dyn Groups, TransactionError> {
    transactions
        .groups
        .of(protocol)
        .ok_or_else(|| unavailable(format!("this broker does not know the groups of {protocol}")))
}

async fn at_owner(
    transactions: &Arc<Transactions>,
    topic: &TopicName,
    request: &PeerRequest,
) -> Result<Response, TransactionError> {
    let call = PEER.call(request).once().within(ATTEMPT_TIMEOUT);
    let here = || async { Ok::<_, CallError>(serve_peer(transactions, request.clone()).await) };
    transactions.node.calls.call_owner(topic, &call, here).await.required().map_err(unavailable)?
}

/// Serves a request for a coordinator or a participant of this broker.
#[magnetar_common::boxed]
pub async fn serve_peer(
    transactions: &Arc<Transactions>,
    request: PeerRequest,
) -> Result<Response, TransactionError> {
    match request {
        PeerRequest::Coordinator(shard, request) => {
            let coordinator = Local::get(transactions, shard.into()).await?.for_name(request.name());
            coordinator.serve(request).await
        }
        PeerRequest::TopicStats(topic) => {
            let handle = transactions
                .node
                .topics
                .get_or_load(&topic.parse().map_err(unavailable)?, false)
                .await
                .map_err(unavailable)?;
            handle.transaction_stats().await.map(Response::Topic).map_err(unavailable)
        }
        PeerRequest::End(Participant::Group { protocol, name }, decision) => {
            groups_of(transactions, &protocol)?
                .end_transaction(&name, decision)
                .await
                .map(|()| Response::Done)
        }
        PeerRequest::End(Participant::Topic(topic) | Participant::Subscription { topic, .. }, decision) => {
            let topic: TopicName = topic.parse().map_err(unavailable)?;
            let handle = transactions
                .node
                .topics
                .get_or_load_for(&topic, false, Purpose::Read)
                .await
                .map_err(unavailable)?;
            handle.end_transaction(decision).await.map_err(unavailable)?;
            Ok(Response::Done)
        }
    }
}

/// Durably forgets the named producers and the XA branches of a deleted namespace at every coordinator. Idempotent.
pub(crate) async fn forget_namespace(
    transactions: &Arc<Transactions>,
    namespace: &NamespaceName,
) -> Result<(), StoreError> {
    if *namespace == STATE_TOPIC.namespace_name()
        || transactions.node.store.partitions(&STATE_TOPIC.topic_name()).await?.is_none()
    {
        return Ok(());
    }
    let forget = |shard| async move {
        if transactions.node.store.topic_exists(&STATE_TOPIC.shard_topic(shard)).await? {
            let forgotten =
                call(transactions, shard.into(), Request::ForgetNamespace(namespace.to_string())).await;
            forgotten.map_err(|error| {
                StoreError::Unplaced(format!("could not delete the namespace's transactional ids: {error}"))
            })?;
        }
        Ok(())
    };
    let count = STATE_TOPIC.read_count(&transactions.node).await?;
    try_join_all((0..count).map(forget)).await.map(drop)
}
