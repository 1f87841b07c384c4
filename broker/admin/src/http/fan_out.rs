//! Forwards a request about a partitioned topic to the owner of each partition.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::http::PeerAnswer;
use magnetar_broker_cluster::calls::routes;
use magnetar_broker_cluster::lookup::{Located, LookupOptions};
use magnetar_broker_cluster::node::{Node, partitions};
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::StartPosition;
use magnetar_common::topic_name::{TopicName, decode};
use serde_json::Value;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;
use crate::http::targets;
use crate::messages::message_id::MessageId;

/// Returns whether the request or its response has a count or a message id, which is valid in one partition only.
fn needs_one_partition(path: &[&str], body: &[u8]) -> bool {
    match path {
        ["lastMessageId" | "internalStats" | "examinemessage" | "backlogSize"] => true,
        ["messageid", _] | ["ledger", _, "entry", _] => true,
        ["subscription", _, "analyzeBacklog"] | ["subscription", _, "position", _] => true,
        ["subscription", _, "skip", _] | ["subscription", _, "skipByMessageIds" | "expireMessages"] => true,
        ["subscription", _, "resetcursor"] => serde_json::from_slice::<MessageId>(body).is_ok_and(|id| {
            !matches!(id.start(), Ok(StartPosition::Earliest | StartPosition::Latest) | Err(_))
        }),
        _ => false,
    }
}

/// Returns the subscriptions that any of the partitions has.
fn all_subscriptions(responses: &[&PeerAnswer]) -> AdminResult<Response> {
    let mut names = BTreeSet::new();
    for response in responses {
        names.extend(response.json::<Vec<String>>().map_err(AdminError::internal)?);
    }
    Ok(Json(names).into_response())
}

/// Ranks the status of a compaction or an offload, so that the highest one stands for all partitions.
fn significance(response: &PeerAnswer) -> Option<usize> {
    let body: Value = response.json().ok()?;
    ["NOT_RUN", "SUCCESS", "ERROR", "RUNNING"].into_iter().position(|status| body["status"] == status)
}

/// Repeats a request for every partition; `rest` is the part of the path after the topic name. Returns the
/// first error response, if any. A 404 or 409 counts as an error only if no partition succeeded, because such
/// a partition is already in the requested state.
pub(crate) async fn to_partitions(
    node: &Node,
    topic: &TopicName,
    rest: &str,
    request: Request,
) -> AdminResult<Response> {
    let (mut head, body) = request.into_parts();
    let body = to_bytes(body, crate::BODY_BYTES_MAX).await;
    let body = body.map_err(|error| AdminError::bad_request(error.to_string()))?;
    let segments: Vec<&str> = rest.trim_end_matches('/').split('/').collect();
    if needs_one_partition(&segments, &body) {
        return Err(LoadError::Partitioned(topic.clone()).into());
    }
    if head.method == Method::DELETE
        && let ["subscription", name] = segments[..]
        && let Some(name) = decode(name)
    {
        let params = Params::from_request_parts(&mut head, &()).await?;
        if !params.flag("force") {
            let topics = targets::expand(node, topic).await?;
            partitions::check_no_consumers(node, topics, &name).await?;
        }
    }
    let caller = head.extensions.get::<Caller>();
    let call = |partition: TopicName| {
        let rest = rest.trim_end_matches('/');
        let mut call =
            routes::repeat_at(&partition, head.method.clone(), rest, head.uri.query(), body.clone());
        if let Some(caller) = caller {
            call = call.for_caller(caller);
        }
        async move {
            let located = node.ownership.locate(&partition, LookupOptions::default()).await?;
            let (Located::Serves(owner) | Located::Ask { broker: owner, .. }) = located;
            node.calls.call(&owner, &call).await.required().map_err(AdminError::from)
        }
    };
    let mut responses: Vec<PeerAnswer> = stream::iter(targets::expand(node, topic).await?)
        .map(call)
        .buffered(targets::TOPICS_AT_A_TIME)
        .try_collect()
        .await?;
    if head.method == Method::PUT && matches!(segments[..], ["subscription", _]) {
        let added = targets::added_since(node, topic, responses.len()).await?;
        let more: Vec<PeerAnswer> =
            stream::iter(added).map(call).buffered(targets::TOPICS_AT_A_TIME).try_collect().await?;
        responses.extend(more);
    }
    let already = |status: u16| matches!(status, 404 | 409);
    let failed = responses.iter().find(|response| response.status >= 400 && !already(response.status));
    let succeeded = Vec::from_iter(responses.iter().filter(|response| response.is_success()));
    let done = match segments[..] {
        ["subscriptions"] if failed.is_none() && !succeeded.is_empty() => {
            return all_subscriptions(&succeeded);
        }
        ["compaction" | "offload"] => succeeded.into_iter().max_by_key(|response| significance(response)),
        _ => succeeded.first().copied(),
    };
    let response = failed.or(done).or(responses.first());
    let response = response.ok_or_else(|| AdminError::not_found(format!("a partition of {topic}")))?;
    let status = StatusCode::from_u16(response.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let json = [(axum::http::header::CONTENT_TYPE, "application/json")];
    Ok((status, json, response.body.clone()).into_response())
}
