//! Lists of messages: searched, live, and dead.

use magnetar_broker_core::service::peers::topic_path;
use magnetar_broker_message::schemas::Format;
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::{TopicName, encode};
use maud::{Markup, html};

use super::layout::Content;
use super::parts::{field, kept, time, topic_head};
use super::visit::{Refusal, Visit};
use crate::browse::{Message, Progress, Query};

const ROWS: u64 = 50;
/// Of the newest messages of all partitions together.
const NEWEST_MAX: u64 = 200;
const PAYLOAD_BYTES: u64 = 600;
/// Then a search shows what it has, and offers to go on.
const SEARCH_SECONDS: u64 = 10;

/// What the visitor has asked for.
fn wanted(visit: &Visit) -> Result<Query, Refusal> {
    let names = ["from", "since", "subscription", "key", "grep", "where"];
    Query::parse(
        visit.parameters.iter().filter(|(name, _)| names.contains(&name.as_str())).cloned().collect(),
    )
    .map_err(Refusal::of_input)
}

fn bounded(query: &Query, seconds: u64) -> Query {
    Query { limit: Some(ROWS), cut: Some(PAYLOAD_BYTES), seconds: Some(seconds), ..query.clone() }
}

/// Newest first. The limit is for what is published while the partitions are read.
async fn newest(
    visit: &Visit,
    topic: &TopicName,
    query: &Query,
) -> Result<(Vec<Message>, Progress), Refusal> {
    let partitions = u64::from(visit.partitions(topic).await?.max(1));
    let last = (NEWEST_MAX / partitions).clamp(1, ROWS);
    let query = Query { last: Some(last), limit: Some(last * partitions), ..bounded(query, SEARCH_SECONDS) };
    let (messages, end) = visit.browse(topic, &query).await?;
    Ok((messages.into_iter().rev().take(ROWS as usize).collect(), end))
}

/// The same page, from where this one has ended.
fn further(visit: &Visit, page: &str, topic: &TopicName, query: &Query, end: &Progress) -> String {
    format!(
        "{}&{}",
        visit.link(page, &[("topic", topic.as_str())]),
        Query { from: end.next.clone(), ..query.clone() }
    )
}

pub(super) async fn search(visit: Visit) -> Content {
    let (topic, query) = (visit.topic()?, wanted(&visit)?);
    let is_search = query != Query::default();
    let (messages, end) = match is_search {
        true => visit.browse(&topic, &bounded(&query, SEARCH_SECONDS)).await?,
        false => newest(&visit, &topic, &query).await?,
    };
    Ok(html! {
        (topic_head(&visit, &topic, "messages"))
        form.fields role="search" action="/console/messages" {
            (filters(&visit)) (field(&visit, "Since", "since", "24h or 2026-01-31")) button { "Search" }
        }
        p.muted {
            @if is_search { (messages.len()) " found among " (count(end.searched)) ", oldest first" } @else { "The newest first" }
            @if let Some(name) = &query.subscription { ", in the backlog of " (name) }
            ". Times are in UTC."
        }
        @if messages.is_empty() && !is_search { p.empty { "No message is stored." } }
        ol.messages { @for message in &messages { (item(&visit, &topic, message, None)) } }
        @if is_search && end.entries_left > 0 {
            p { a href=(further(&visit, "messages", &topic, &query, &end)) { "Search on" } }
        }
    })
}

/// The script asks for `data-next` again and again. What comes faster than a person reads is left out.
pub(super) async fn live(visit: Visit) -> Content {
    let (topic, query) = (visit.topic()?, wanted(&visit)?);
    let (mut messages, mut end) = (Vec::new(), Progress::default());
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
        ol #live .messages data-next=(further(&visit, "live", &topic, &query, &end)) {
            @for message in &newer { (item(&visit, &topic, message, None)) }
            @if is_behind { li.muted { "Too many to show: some may be left out here. A filter narrows them down." } }
            @for message in &messages { (item(&visit, &topic, message, None)) }
        }
    })
}

pub(super) async fn letters(visit: Visit) -> Content {
    let (topic, mut query) = (visit.topic()?, wanted(&visit)?);
    let mut names: Vec<String> = visit.get(&format!("{}/subscriptions", topic_path(&topic))).await?;
    names.retain(|name| !is_internal_cursor(name));
    let usual = names.iter().find(|name| *name == "dead-letters").or(names.first()).cloned();
    let none = || {
        Refusal::of_input(format!(
            "no subscription keeps the letters of {topic}; create one at the earliest message"
        ))
    };
    let name = query.subscription.take().or(usual).ok_or_else(none)?;
    query.subscription = Some(name.clone());
    let (messages, end) = visit.browse(&topic, &bounded(&query, SEARCH_SECONDS)).await?;
    Ok(html! {
        (topic_head(&visit, &topic, "letters"))
        p.muted {
            "Waiting in the subscription " strong { (name) } ". Replayed, a letter reaches every subscription of its topic."
            @for other in names.iter().filter(|other| **other != name) {
                " " a.chip href=(visit.link("letters", &[("topic", topic.as_str()), ("subscription", other)])) { (other) }
            }
        }
        @if messages.is_empty() {
            p.empty { "No letter waits here." }
        } @else {
            form #replay action=(replay_path(&topic, &name)) {
                p.fields { button value="chosen" { "Replay the chosen" } button.quiet value="all" { "Replay all" } }
                ol.messages { @for message in &messages { (item(&visit, &topic, message, Some(&name))) } }
            }
        }
        @if end.entries_left > 0 { p { a href=(further(&visit, "letters", &topic, &query, &end)) { "More" } } }
    })
}

pub(super) fn replay_path(topic: &TopicName, subscription: &str) -> String {
    format!("{}/subscription/{}/replayDeadLetters", topic_path(topic), encode(subscription))
}

fn filters(visit: &Visit) -> Markup {
    html! {
        (kept(visit, &["topic", "subscription", "in"]))
        (field(visit, "Key", "key", ""))
        (field(visit, "Contains", "grep", ""))
        (field(visit, "Property or field", "where", "region=eu"))
    }
}

/// `waits_in`: the subscription from which it can be replayed.
pub(super) fn item(visit: &Visit, topic: &TopicName, message: &Message, waits_in: Option<&str>) -> Markup {
    let id = message.id.to_string();
    let link = visit.link(
        "message",
        &[("topic", topic.as_str()), ("id", &id), ("subscription", waits_in.unwrap_or_default())],
    );
    html! {
        li {
            p.facts {
                @if waits_in.is_some() { input type="checkbox" name="letter" value=(id) aria-label={ "Choose " (id) }; }
                a href=(link) { (id) }
                (time(&message.time))
                @if let Some(key) = &message.key { strong { bdi { (key) } } }
                @for (name, value) in message.own_properties() { bdi.chip { (name) "=" (value) } }
                span { (size(message.size as u64)) }
                @if message.format == Format::Hex { em { "hex" } }
                @if message.format == Format::Null { em { "no value" } }
                @if let Some(note) = &message.note { em { (note) } }
            }
            @if let Some(death) = message.death() { p.state { (death) } }
            // A browser drops the first line end.
            pre { "\n" (message.payload) }
        }
    }
}
