//! Renders the console's page for one topic: its statistics, and each subscription's position and delivery
//! diagnosis.

use std::cmp::Reverse;

use magnetar_broker_admin::KafkaGroup;
use magnetar_broker_admin::readers::{Listing, Reader, ReaderKind};
use magnetar_broker_admin::survey::history::Sum;
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_broker_topic::{Timeline, Why, is_internal_cursor};
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::{Domain, TopicName, encode};
use maud::{Markup, html};
use serde_json::Value;

use super::layout::Content;
use super::parts::{rate, tiles, topic_head};
use super::visit::PageRequest;
use super::{changes, graphs, readers, timeline, transactions, views};

const SUBSCRIPTIONS_MAX: usize = 50;
const CONSUMERS_SHOWN: usize = 3;
/// Maximum number of subscriptions times partitions for which the page refreshes automatically.
const REFRESHED_MAX: usize = 200;

pub(super) async fn show(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let path = topic_path(&topic);
    let stats: Value = visit.get(&format!("{path}/stats?perPartition=false")).await?;
    let partitions = number(&stats["metadata"]["partitions"]) as u32;
    let line: Option<Timeline> = match (partitions, topic.domain()) {
        (0, Domain::Persistent) => Some(visit.get(&format!("{path}/timeline")).await?),
        _ => None,
    };
    let mut subscriptions = Vec::from_iter(stats["subscriptions"].as_object().into_iter().flatten());
    subscriptions.retain(|(name, _)| !is_internal_cursor(name));
    subscriptions.sort_by_key(|(_, stats)| Reverse(number(&stats["msgBacklog"])));
    let described = visit.get::<Value>(&format!("{path}/views")).await;
    let views = described.as_ref().unwrap_or(&Value::Null);
    // If the readers cannot be listed, the page has only the statistics.
    let listed = visit.get::<Listing>(&format!("{path}/readers")).await;
    let all_readers = listed.as_ref().map_or(&[][..], |listing| &listing.readers);
    let groups = Vec::from_iter(all_readers.iter().filter(|reader| reader.kind == ReaderKind::KafkaGroup));
    let backlog = match all_readers.first() {
        Some(slowest) => ("Largest lag in messages", slowest.lag.to_string()),
        None => ("Largest backlog", size(number(&stats["backlogSize"]))),
    };
    let figures = [
        ("Messages in/s", per_second(&stats["msgRateIn"])),
        ("Messages out/s", per_second(&stats["msgRateOut"])),
        ("Stored", size(number(&stats["storageSize"]))),
        backlog,
    ];

    let is_refreshed = subscriptions.len().max(1) * partitions.max(1) as usize <= REFRESHED_MAX;
    let mut diagnoses: Vec<KafkaGroup> = Vec::new();
    if !groups.is_empty() {
        diagnoses = visit.get(&format!("{path}/kafkaGroups")).await.unwrap_or_default();
    }
    let history = visit.get::<Vec<Sum>>(&format!("{path}/history")).await;
    let publishing = why(&visit, &path).await;
    let durability: Value = visit.get(&format!("{path}/durability")).await.unwrap_or_default();
    Ok(html! {
        (topic_head(&visit, &topic, "topic"))
        (changes::of_topic(&visit, &topic, partitions))
        div id=[is_refreshed.then_some("fresh")] {
            (tiles(&figures))
            @if let Ok(history) = &history { (graphs::draw(history)) }
            @if let Err(error) = &listed { p.alert { "The readers could not be listed: " (error.reason) } }
            @for problem in listed.iter().flat_map(|listing| &listing.problems) { p.alert { (problem) } }
            @if let Err(error) = &described { p.alert { "The offsets and the protocols' settings could not be read: " (error.reason) } }
            @if !is_refreshed { p.muted { "This topic has too many partitions or subscriptions for automatic refresh; reload the \
                 page to update it." } }
            section.card {
                h2 { "Publishing" }
                @if let Some(line) = &line { (timeline::axis(line, views.get("kafka").is_none())) }
                @if partitions > 0 {
                    p {
                        "Timeline of partition"
                        @for number in 0..partitions {
                            " " a.chip href=(visit.link("topic", &[("topic", topic.with_partition(number).as_str())])) { (number) }
                        }
                    }
                }
                (publishing)
                @if let Some(warning) = durability["warning"].as_str() { p.state { (warning) } }
            }
            @if subscriptions.is_empty() && groups.is_empty() && views.get("kafka").is_none() { p.empty { "No subscriptions: messages are deleted unless a retention policy keeps them." } }
            @for (name, stats) in subscriptions.iter().take(SUBSCRIPTIONS_MAX) {
                @let why = why(&visit, &format!("{path}/subscription/{}", encode(name))).await;
                section.card aria-label={ "Subscription " (name) } {
                    h2 { (name) }
                    @if let Some(line) = &line { (timeline::lane(line, name)) }
                    (why)
                    @let reader = all_readers.iter().find(|reader| reader.name == **name && reader.group_namespace.is_none());
                    @if let Some(reader) = reader { (facts(&visit, &topic, reader, stats)) }
                    @if topic.domain() == Domain::Persistent { (changes::of_subscription(&topic, partitions, name)) }
                }
            }
            @for group in groups.iter().take(SUBSCRIPTIONS_MAX) {
                section.card aria-label={ "Kafka group " (group.name) } {
                    h2 { (group.name) }
                    @if let Some(diagnosed) = diagnoses.iter().find(|found| is_same(found, group)) {
                        (group_state(diagnosed, group, history.as_deref().unwrap_or_default()))
                    }
                    p.facts {
                        a href=(readers::link(&visit, &topic, group)) { "Kafka group" }
                        span { "lag " (group.lag) }
                        span { "members " (count(group.member_count)) }
                        span { (group.state.as_deref().unwrap_or_default()) }
                        span { "namespace " (group.group_namespace.as_deref().unwrap_or_default()) }
                    }
                }
            }
            @if subscriptions.len() > SUBSCRIPTIONS_MAX {
                p.muted { (subscriptions.len() - SUBSCRIPTIONS_MAX) " more subscriptions have smaller backlogs." }
            }
            (views::cards(&visit, views))
        }
    })
}

pub(super) async fn why(visit: &PageRequest, path: &str) -> Markup {
    match visit.get::<Why>(&format!("{path}/why")).await {
        Ok(why) => html! {
            p.state.good[why.flowing] { (why.because) }
            @if let Some(id) = why.evidence.get("transaction") {
                (transactions::abort(&id["coordinator"].to_string(), &id["number"].to_string()))
            }
        },
        Err(page_error) => html! { p.muted { (page_error.reason) } },
    }
}

fn group_state(diagnosed: &KafkaGroup, group: &Reader, history: &[Sum]) -> Markup {
    let mut why = diagnosed.why();
    group.explain_group(&Vec::from_iter(history.iter().map(|sum| sum.point)), &mut why);
    html! { p.state.good[why.flowing] { (why.because) } }
}

fn is_same(diagnosed: &KafkaGroup, group: &Reader) -> bool {
    diagnosed.group == group.name && Some(&diagnosed.namespace) == group.group_namespace.as_ref()
}

fn facts(visit: &PageRequest, topic: &TopicName, reader: &Reader, stats: &Value) -> Markup {
    let backlog_link = visit.link("messages", &[("topic", topic.as_str()), ("subscription", &reader.name)]);
    let shown = reader.members.len().min(CONSUMERS_SHOWN) as u64;
    html! {
        p.facts {
            a href=(readers::link(visit, topic, reader)) { (reader.kind.name()) }
            a href=(backlog_link) { "backlog " (reader.lag) }
            span { (per_second(&stats["msgRateOut"])) " out/s" }
            @if let Some(mode) = &reader.state { span { (mode) } }
            @for member in reader.members.iter().take(CONSUMERS_SHOWN) { span { (member.name) " at " (member.address) } }
            @if reader.member_count > shown {
                span { (count(reader.member_count - shown)) @if shown > 0 { " more" } " consumers" }
            }
        }
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn per_second(value: &Value) -> String {
    rate(value.as_f64().unwrap_or(0.0))
}
