//! Renders the console's message lists: search results, the live view and dead letters.

use axum::http::StatusCode;
use magnetar_broker_admin::browse::{Message, Progress, Query};
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::text::count;
use magnetar_common::topic_name::{TopicName, encode};
use maud::{Markup, html};

use super::action::select;
use super::layout::Content;
use super::message_table::{row, table};
use super::parts::{field, hidden_fields, topic_head};
use super::visit::{PageError, PageRequest};

const ROWS: u64 = 50;
/// Maximum number of messages fetched from all partitions together for the newest-first view.
const NEWEST_MAX: u64 = 200;
const PAYLOAD_BYTES: u64 = 2_000;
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
        visit.link(
            page,
            &[("topic", topic.as_str()), ("partition", visit.parameter("partition").unwrap_or_default())]
        ),
        Query { from: end.next.clone(), ..query.clone() }
    )
}

/// Returns the partition that the visitor has chosen, or else the whole topic.
fn source(visit: &PageRequest, topic: &TopicName) -> Result<TopicName, PageError> {
    match visit.parameter("partition").filter(|_| topic.partition().is_none()) {
        None => Ok(topic.clone()),
        Some(text) => match text.parse() {
            Ok(number) => Ok(topic.with_partition(number)),
            Err(_) => Err(PageError::bad_request(format!("partition must be a whole number, not {text:?}"))),
        },
    }
}

pub(super) async fn search(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let source = source(&visit, &topic)?;
    let query = search_query(&visit)?;
    let offset = visit.parameter("offset");
    let is_search = query != Query::default() || offset.is_some();
    let found = if is_search {
        visit.browse_from(&source, &bounded(&query, SEARCH_SECONDS), offset).await
    } else {
        newest(&visit, &source, &query).await
    };
    let head = html! {
        (topic_head(&visit, &topic, "messages"))
        form.fields role="search" action="/console/messages" {
            (partition_choice(&visit, &topic).await)
            (field(&visit, "From offset", "offset", ""))
            (field(&visit, "Since (UTC)", "since", "2h or 2026-01-31"))
            (filters(&visit))
            button { "Search" }
        }
    };
    let (messages, end) = match found {
        // The form stays, so that the visitor can correct it.
        Err(error) if is_mistake(&error, &source) => {
            return Ok(html! { (head) p #reason .alert { (error.reason) } });
        }
        found => found?,
    };
    Ok(html! {
        (head)
        p.muted {
            @if is_search { (messages.len()) " matches among " (count(end.searched)) " messages, oldest first" } @else { "Newest first" }
            @if let Some(name) = &query.subscription { ", in the backlog of " (name) }
            "."
        }
        @if !messages.is_empty() {
            (table(html! { ol.messages { @for message in &messages { (row(&visit, &topic, message, None)) } } }))
        } @else if !is_search {
            p.empty { "This " @if source.partition().is_some() { "partition" } @else { "topic" } " has no stored messages." }
        }
        @if is_search && end.entries_left > 0 {
            p { a href=(continue_link(&visit, "messages", &topic, &query, &end)) { "Continue searching" } }
        }
    })
}

/// Returns whether a search has failed because of a value in its form.
fn is_mistake(error: &PageError, source: &TopicName) -> bool {
    match error.status {
        StatusCode::BAD_REQUEST | StatusCode::PRECONDITION_FAILED => true,
        StatusCode::NOT_FOUND => source.partition().is_some(),
        _ => false,
    }
}

async fn partition_choice(visit: &PageRequest, topic: &TopicName) -> Markup {
    let partitions = visit.partitions(topic).await.unwrap_or(0);
    let numbers = Vec::from_iter((0..partitions).map(|number| number.to_string()));
    let mut choices = vec![("", "all")];
    choices.extend(numbers.iter().map(|number| (number.as_str(), number.as_str())));
    html! { @if partitions > 1 { (select("Partition", "partition", &choices, visit.parameter("partition").unwrap_or_default())) } }
}

/// Renders the live view, whose script repeatedly fetches the `data-next` URL. Messages are skipped if they
/// arrive faster than a person can read them.
pub(super) async fn live(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let source = source(&visit, &topic)?;
    let query = search_query(&visit)?;
    let mut messages = Vec::new();
    let mut end = Progress::default();
    if !query.from.is_empty() {
        (messages, end) = visit.browse(&source, &bounded(&query, 1)).await?;
        messages.reverse();
    }
    let is_behind = end.entries_left > 0;
    let mut newer = Vec::new();
    if is_behind || query.from.is_empty() {
        (newer, end) = newest(&visit, &source, &Query { from: end.next, ..query.clone() }).await?;
    }
    Ok(html! {
        (topic_head(&visit, &topic, "live"))
        form.fields role="search" action="/console/live" { (partition_choice(&visit, &topic).await) (filters(&visit)) button { "Filter" } }
        p.muted { "New messages appear at the top while Refresh is on and no row is expanded." }
        (table(html! { ol #live .messages data-next=(continue_link(&visit, "live", &topic, &query, &end)) {
            @for message in &newer { (row(&visit, &topic, message, None)) }
            @if is_behind { li.gap.muted { "Messages are arriving too fast, so some may be skipped here. Use a filter to narrow them \
                 down." } }
            @for message in &messages { (row(&visit, &topic, message, None)) }
        } }))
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
                (table(html! { ol.messages { @for message in &messages { (row(&visit, &topic, message, Some(&name))) } } }))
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
        (field(visit, "Key", "key", "text or 0x2a"))
        (field(visit, "Contains", "grep", ""))
        (field(visit, "Property or field", "where", "region=eu"))
    }
}
