//! Builds REST API paths from command-line arguments.

use anyhow::{Context, Result, ensure};
use magnetar_broker_admin::browse::Id;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::convert;
use super::verb::Values;

/// Fills the placeholders of a path template. Each value becomes one path segment, except that a topic or
/// namespace expands to several.
pub(super) fn fill(template: &str, values: &Values) -> Result<String> {
    let mut path = String::new();
    let mut rest = template;
    while let Some((before, name, after)) = next(rest) {
        path.push_str(before);
        path.push_str(&segment(name, values)?);
        rest = after;
    }
    path.push_str(rest);
    Ok(path)
}

/// Splits a template at its first `{name}` into the preceding text, the name and the remaining text.
fn next(template: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = template.split_once('{')?;
    let (name, after) = rest.split_once('}')?;
    Some((before, name, after))
}

/// Returns all placeholder names in a template.
#[cfg(test)]
pub(super) fn names(template: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut rest = template;
    while let Some((_, name, after)) = next(rest) {
        names.push(name);
        rest = after;
    }
    names
}

/// Returns the argument that a placeholder refers to. For example, `{time:ago}` refers to the argument
/// `time`.
pub(super) fn argument_of(name: &str) -> &str {
    name.split(':').next().unwrap_or(name)
}

fn segment(name: &str, values: &Values) -> Result<String> {
    if name == "namespace:or-all" {
        return values
            .find("namespace")
            .map_or(Ok("broker-stats".into()), |text| Ok(format!("namespaces/{}", namespace(text)?)));
    }
    if name == "namespace" && values.find(name).is_none() {
        anyhow::bail!("specify a namespace, such as public/default, or use --sort to list all namespaces");
    }
    if name == "time:ago" && values.find("time").is_none() {
        anyhow::bail!("specify the target position, such as --time 2h or --messageId earliest");
    }
    if name == "vhost:or-default" {
        return Ok(amqp_name(values.find("vhost").unwrap_or("/")));
    }
    let argument = argument_of(name);
    let value = values.get(argument)?;
    Ok(match name {
        "topic" => topic(value)?,
        "topic:of-ids" => partition_of_ids(value, &values.all("messageId"))?,
        "topic:name" => {
            let path = topic(value)?;
            path.split_once('/').map_or_else(String::new, |(_domain, rest)| rest.to_owned())
        }
        "segment" => {
            let name = value.parse::<TopicName>().ok().and_then(|name| Some((name.segment()?, name.whole())));
            let (id, topic) = name.with_context(|| {
                format!("'{value}' is not a segment name; `scalable-topics stats` lists the segments")
            })?;
            format!("{}/{}/segments/{id}", topic.namespace(), encode(topic.local()))
        }
        "namespace" => namespace(value)?,
        "time:ago" => convert::time_ago(values)?.to_string(),
        "expireTime:seconds" => convert::seconds(value)?.to_string(),
        _ if name.ends_with(":amqp") => amqp_name(value),
        _ => encode(value),
    })
}

/// Encodes a name for a path of RabbitMQ's management API, where a plus sign is no space.
fn amqp_name(name: &str) -> String {
    encode(name).replace('+', "%20")
}

/// Converts a topic name to `persistent/tenant/namespace/topic`, with the local name encoded as one segment.
/// A short name is placed in `public/default`.
fn topic(text: &str) -> Result<String> {
    let topic: TopicName = text.parse().with_context(|| {
        format!("'{text}' is not a valid topic name; expected e.g. persistent://tenant/namespace/topic")
    })?;
    let namespace = topic.namespace();
    Ok(format!(
        "{}/{}/{}/{}",
        topic.scheme_in_paths(),
        namespace.tenant(),
        namespace.local(),
        encode(topic.local())
    ))
}

/// Works like [`topic`], but returns the partition that the message ids name, if they name one.
fn partition_of_ids(text: &str, ids: &[&str]) -> Result<String> {
    let Ok(mut name) = text.parse::<TopicName>() else { return topic(text) };
    for id in ids.iter().filter_map(|id| id.parse::<Id>().ok()) {
        name = id.place(&name);
        ensure!(
            id.partition.is_none() || id.partition == name.partition(),
            "message {id} is not in {name}; use one command for each partition"
        );
    }
    topic(name.as_str())
}

/// Returns a topic's full REST path, starting with `/admin/v2`.
pub fn topic_path(text: &str) -> Result<String> {
    Ok(format!("/admin/v2/{}", topic(text)?))
}

fn namespace(text: &str) -> Result<String> {
    let wrong = || format!("'{text}' is not a valid namespace; expected tenant/namespace");
    let (tenant, name) = text.split_once('/').with_context(wrong)?;
    NamespaceName::new(tenant, name).with_context(wrong)?;
    Ok(format!("{}/{}", encode(tenant), encode(name)))
}

/// The characters to percent-encode: all except the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes text for use as one path segment or one query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}
