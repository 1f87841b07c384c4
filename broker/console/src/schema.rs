//! Renders the console's page of a topic's schema versions.

use axum::http::StatusCode;
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::topic_name::encode;
use maud::html;
use serde_json::Value;

use super::json::indented;
use super::layout::Content;
use super::parts::{time, topic_head};
use super::visit::PageRequest;

const VERSIONS_SHOWN: usize = 20;

pub(super) async fn show(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let whole = topic.without_partition();
    let path = format!("/admin/v2/schemas/{}/{}/schemas", whole.namespace(), encode(whole.local()));
    let found: Value = match visit.get(&path).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Value::Null,
        found => found?,
    };
    let versions = found["getSchemaResponses"].as_array().map_or(&[][..], Vec::as_slice);
    Ok(html! {
        (topic_head(&visit, &topic, "schema"))
        @if versions.is_empty() { p.empty { "This topic has no schema, so its messages are plain bytes." } }
        @for schema in versions.iter().rev().take(VERSIONS_SHOWN) {
            section.card {
                h2 { "Version " (schema["version"].to_string()) }
                p.facts {
                    span.chip { (schema["type"].as_str().unwrap_or_default()) }
                    (time(&iso8601(schema["timestamp"].as_u64().unwrap_or(0))))
                }
                pre { (indented(schema["data"].as_str().unwrap_or_default())) }
            }
        }
        @if versions.len() > VERSIONS_SHOWN { p.muted { (versions.len() - VERSIONS_SHOWN) " older versions are not shown." } }
    })
}
