//! Describes a topic as the clients of each protocol see it. Pulsar does not have this path.

use std::collections::BTreeMap;

use axum::Extension;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::access::Caller;
use magnetar_common::topic_name::{Domain, TopicName};
use serde_json::{Value, json};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Topic;
use crate::http::responses::Collected;
use crate::http::routes::Requirement::Lookup;
use crate::http::routes::get;
use crate::http::targets;
use crate::readers::kafka_groups;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/views", get(Lookup, views))
}

/// Returns one view for each protocol that uses the topic, and `offsets` if its messages have any.
async fn views(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
) -> AdminResult<Collected<BTreeMap<&'static str, Value>>> {
    let mut views = BTreeMap::new();
    if topic.domain() != Domain::Persistent {
        return Ok(Collected { is_partial: false, body: views });
    }
    let partitions = targets::expand(&service, &topic).await?;
    if partitions.first() == Some(&topic) && !service.store.topic_exists(&topic).await? {
        return Err(AdminError::not_found(format!("topic {topic}")));
    }
    let whole = topic.without_partition();
    for (protocol, inspection) in service.inspections() {
        if let Some(view) = inspection.view(&service, &caller, &whole).await? {
            views.insert(protocol, view);
        }
    }
    let asked = stream::iter(partitions).map(|partition| offsets(&service, &caller, partition));
    let offsets: Vec<Value> = asked.buffered(targets::TOPICS_AT_A_TIME).try_collect().await?;
    let is_partial = offsets.iter().any(|range| range.get("error").is_some());
    if offsets.iter().any(|range| range["end"] != 0) {
        views.insert("offsets", offsets.into());
    }
    Ok(Collected { is_partial, body: views })
}

async fn offsets(node: &Node, caller: &Caller, partition: TopicName) -> AdminResult<Value> {
    let number = partition.partition().unwrap_or(0);
    match kafka_groups::offsets_at_owner(node, caller, &partition).await {
        Ok((start, end)) => Ok(json!({ "partition": number, "start": start, "end": end })),
        Err(error) if error.is_transient() => Ok(json!({ "partition": number, "error": error.to_string() })),
        Err(error) => Err(error),
    }
}
