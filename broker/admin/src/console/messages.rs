//! Renders the console's message lists: search results, the live view and dead letters.

use magnetar_broker_core::calls::routes::topic_path;
use magnetar_broker_message::schemas::Format;
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::{TopicName, encode};
use maud::{Markup, html};

use super::layout::Content;
use super::parts::{field, hidden_fields, time, topic_head};
use super::visit::{PageError, PageRequest};
use crate::browse::{Message, Progress, Query, death, own_properties};

const ROWS: u64 = 50;
/// Maximum number of messages fetched from all partitions together for the newest-first view.
const NEWEST_MAX: u64 = 200;
const PAYLOAD_BYTES: u64 = 600;
/// Length of a JSON payload up to which it is readable on one line. A longer one is indented.
const LINE_BYTES: usize = 40;
/// Time limit of a search. After it, the page shows the results so far and a link to continue.
const SEARCH_SECONDS: u64 = 10;

/// Parses the search filters from the page's query parameters.
fn search_query(visit: &PageRequest) -> Result<Query, PageError> {
    let names = ["from", "since", "subscription", "key", "grep", "where"];
    Query::parse(
        visit.parameters.iter().filter(|(name, _)| names.contains(&name.as_str())).cloned().collect(),
    )
    .map_err(PageError::bad_request)
}

fn bounded(query: &Query, seconds: u64) -> Query {
    Query { limit: Some(ROWS), cut: Some(PAYLOAD_BYTES), seconds: Some(seconds), ..query.clone() }
}

/// Returns a topic's newest messages, newest first. The query's limit bounds the messages that are published
/// while the partitions are being read.
async fn newest(
    visit: &PageRequest,
    topic: &TopicName,
    query: &Query,
) -> Result<(Vec<Message>, Progress), PageError> {
    let partitions = u64::from(visit.partitions(topic).await?.max(1));
    let last = (NEWEST_MAX / partitions).clamp(1, ROWS);
    let query = Query { last: Some(last), limit: Some(last * partitions), ..bounded(query, SEARCH_SECONDS) };
    let (messages, end) = visit.browse(topic, &query).await?;
    Ok((messages.into_iter().rev().take(ROWS as usize).collect(), end))
}

/// Returns a link to the same page that continues where this search ended.
fn continue_link(
    visit: &PageRequest,
    page: &str,
    topic: &TopicName,
    query: &Query,
    end: &Progress,
) -> String {
    format!(
        "{}&{}",
        visit.link(page, &[("topic", topic.as_str())]),
        Query { from: end.next.clone(), ..query.clone() }
    )
}

pub(super) async fn search(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let query = search_query(&visit)?;
    let is_search = query != Query::default();
    let (messages, end) = if is_search {
        visit.browse(&topic, &bounded(&query, SEARCH_SECONDS)).await?
    } else {
        newest(&visit, &topic, &query).await?
    };
    Ok(html! {
        (topic_head(&visit, &topic, "messages"))
        form.fields role="search" action="/console/messages" {
            (filters(&visit)) (field(&visit, "Since", "since", "24h or 2026-01-31")) button { "Search" }
        }
        p.muted {
            @if is_search { (messages.len()) " matches among " (count(end.searched)) " messages, oldest first" } @else { "Newest first" }
            @if let Some(name) = &query.subscription { ", in the backlog of " (name) }
            ". Times are in UTC."
        }
        @if messages.is_empty() && !is_search { p.empty { "This topic has no stored messages." } }
        ol.messages { @for message in &messages { (item(&visit, &topic, message, None)) } }
        @if is_search && end.entries_left > 0 {
            p { a href=(continue_link(&visit, "messages", &topic, &query, &end)) { "Continue searching" } }
        }
    })
}

/// Renders the live view, whose script repeatedly fetches the `data-next` URL. Messages are skipped if they
/// arrive faster than a person can read them.
pub(super) async fn live(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let query = search_query(&visit)?;
    let mut messages = Vec::new();
    let mut end = Progress::default();
    if !query.from.is_empty() {
        (messages, end) = visit.browse(&topic, &bounded(&query, 1)).await?;
        messages.reverse();
    }
    let is_behind = end.entries_left > 0;
    let mut newer = Vec::new();
    if is_behind || query.from.is_empty() {
        (newer, end) = newest(&visit, &topic, &Query { from: end.next, ..query.clone() }).await?;
    }
    Ok(html! {
        (topic_head(&visit, &topic, "live"))
        form.fields role="search" action="/console/live" { (filters(&visit)) button { "Filter" } }
        p.muted { "New messages appear at the top while Refresh is on. Times are in UTC." }
        ol #live .messages data-next=(continue_link(&visit, "live", &topic, &query, &end)) {
            @for message in &newer { (item(&visit, &topic, message, None)) }
            @if is_behind { li.muted { "Messages are arriving too fast, so some may be skipped here. Use a filter to narrow them \
                 down." } }
            @for message in &messages { (item(&visit, &topic, message, None)) }
        }
    })
}

pub(super) async fn letters(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let mut query = search_query(&visit)?;
    let mut names: Vec<String> = visit.get(&format!("{}/subscriptions", topic_path(&topic))).await?;
    names.retain(|name| !is_internal_cursor(name));
    let usual = names.iter().find(|name| *name == "dead-letters").or(names.first()).cloned();
    let none = || {
        PageError::bad_request(format!(
            "{topic} has no subscription that retains its dead letters; create one at the earliest message"
        ))
    };
    let name = query.subscription.take().or(usual).ok_or_else(none)?;
    query.subscription = Some(name.clone());
    let (messages, end) = visit.browse(&topic, &bounded(&query, SEARCH_SECONDS)).await?;
    Ok(html! {
        (topic_head(&visit, &topic, "letters"))
        p.muted {
            "Dead letters in the backlog of subscription " strong { (name) } ". A replayed message is delivered to every subscription of its original topic."
            @for other in names.iter().filter(|other| **other != name) {
                " " a.chip href=(visit.link("letters", &[("topic", topic.as_str()), ("subscription", other)])) { (other) }
            }
        }
        @if messages.is_empty() {
            p.empty { "This subscription has no dead letters." }
        } @else {
            form #replay action=(replay_path(&topic, &name)) {
                p.fields { button value="chosen" { "Replay selected" } button.quiet value="all" { "Replay all" } }
                ol.messages { @for message in &messages { (item(&visit, &topic, message, Some(&name))) } }
            }
        }
        @if end.entries_left > 0 { p { a href=(continue_link(&visit, "letters", &topic, &query, &end)) { "More" } } }
    })
}

pub(super) fn replay_path(topic: &TopicName, subscription: &str) -> String {
    format!("{}/subscription/{}/replayDeadLetters", topic_path(topic), encode(subscription))
}

fn filters(visit: &PageRequest) -> Markup {
    html! {
        (hidden_fields(visit, &["topic", "subscription", "in"]))
        (field(visit, "Key", "key", ""))
        (field(visit, "Contains", "grep", ""))
        (field(visit, "Property or field", "where", "region=eu"))
    }
}

/// Renders one message as a list item. `replay_from` is the subscription from which the message can be replayed,
/// if any.
pub(super) fn item(
    visit: &PageRequest,
    topic: &TopicName,
    message: &Message,
    replay_from: Option<&str>,
) -> Markup {
    let id = message.id.to_string();
    let link = visit.link(
        "message",
        &[("topic", topic.as_str()), ("id", &id), ("subscription", replay_from.unwrap_or_default())],
    );
    html! {
        li {
            p.facts {
                @if replay_from.is_some() { input type="checkbox" name="letter" value=(id) aria-label={ "Choose " (id) }; }
                a href=(link) { (id) }
                @if let Some(offset) = message.offset { span { "offset " (offset) } }
                (time(&message.time))
                @if let Some(key) = &message.key { strong { bdi { (key) } } }
                @for (name, value) in own_properties(&message.properties) { bdi.chip { (name) "=" (value) } }
                span { (size(message.size as u64)) }
                @if message.format == Format::Hex { em { "hex" } }
                @if message.format == Format::Null { em { "no value" } }
                @if let Some(note) = &message.note { em { (note) } }
            }
            @if let Some(death) = death(&message.properties) { p.state { (death) } }
            // Browsers drop the first newline in a `pre` element, so one is added to preserve the payload's
            // own.
            pre { "\n" @if message.payload.len() > LINE_BYTES { (super::json::indented(&message.payload)) } @else { (message.payload) } }
        }
    }
}
