//! Publishes an edited copy of a stored message. The original is not changed.

use axum::Json;
use axum::http::StatusCode;
use bytes::Bytes;
use magnetar_broker_cluster::calls::routes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::check_entry_size;
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Browser;
use crate::browse::{Change, Id, UnpackedEntry};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Topic};
use crate::http::targets;

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct Copied {
    /// The id of the copy.
    id: Id,
}

/// Publishes an edited copy to the same partition as the original, because the mapping from keys to
/// partitions depends on the client.
pub(super) async fn copy(
    browser: Browser,
    Topic(topic): Topic,
    body: JsonBody<Change>,
) -> AdminResult<Json<Copied>> {
    browser.may_read(&topic, None).await?;
    let service = &browser.service;
    let change = body.json()?;
    let topic = &partition_of(service, &topic, change.id).await?;
    let call = routes::copy_message(topic, &change).for_caller(&browser.caller);
    let here = || async {
        service.messaging.check_plaintext_allowed(topic).await?;
        let history = targets::load(service, topic).await?.history(None).await?;
        if history.is_aborted(change.id.position) {
            return Err(AdminError::precondition(format!("{} belongs to an aborted transaction", change.id)));
        }
        let original =
            history.converted_entry(change.id.position).await?.ok_or_else(|| missing(topic, change.id))?;
        let stored =
            service.store_here(topic, browser.changed(topic, original, change.clone()).await?, None).await;
        let position = stored.map_err(|reason| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason))?;
        Ok(Copied {
            id: Id { partition: topic.partition(), ..position.parse().map_err(AdminError::internal)? },
        })
    };
    service.calls.call_owner(topic, &call, here).await.required().map(Json)
}

/// Returns the partition that `id` names, or the topic itself if it is not partitioned.
pub(crate) async fn partition_of(node: &Node, topic: &TopicName, id: Id) -> AdminResult<TopicName> {
    match (node.store.partitions(topic).await?, id.partition) {
        (None, _) => Ok(topic.clone()),
        (Some(_), Some(partition)) => Ok(topic.with_partition(partition)),
        (Some(_), None) => Err(AdminError::precondition(format!(
            "{topic} is partitioned, but {id} names no partition; write LEDGER:ENTRY:PARTITION"
        ))),
    }
}

pub(crate) fn missing(topic: &TopicName, id: Id) -> AdminError {
    AdminError::not_found(format!("message {id} of {topic}"))
        .with_hint("`client browse` lists the stored messages")
}

impl Browser {
    /// Builds a new entry from the message in `stored` that `change` identifies, with the change applied.
    pub(crate) async fn changed(
        &self,
        topic: &TopicName,
        stored: Bytes,
        change: Change,
    ) -> AdminResult<Bytes> {
        let id = change.id;
        let open = move || {
            let entry = UnpackedEntry::new(&stored);
            let part = entry.parts().nth(id.index.unwrap_or(0) as usize)?;
            Some((entry, part))
        };
        let (entry, part) = self.compute(open).await?.ok_or_else(|| missing(topic, id))?;
        if id.index.is_none() && entry.count() > 1 {
            let first = Id { index: Some(0), ..id };
            return Err(AdminError::precondition(format!(
                "{id} is a batch of {} messages; name one message, as in {first}",
                entry.count()
            )));
        }
        let codec = self.codec(topic, entry.schema_of(&part).as_ref()).await?;
        let now_ms = self.service.clock.unix_ms();
        let copy = self.compute(move || entry.copy(part, change, &codec, now_ms)).await??;
        if check_entry_size(copy.len(), self.service.config.largest_message_bytes()).is_ok() {
            Ok(copy)
        } else {
            self.service.note_above_limit("http", topic.as_str(), copy.len());
            Err(AdminError::precondition(format!(
                "{id} exceeds the maximum message size when uncompressed; publish it with a client library"
            )))
        }
    }
}
