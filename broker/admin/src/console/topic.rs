//! Renders the console's page for one topic: its statistics, and each subscription's position and delivery
//! diagnosis.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use magnetar_broker_core::service::peers::topic_path;
use magnetar_broker_topic::{Timeline, Why, is_internal_cursor};
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::{Domain, encode};
use maud::{Markup, html};
use serde_json::Value;

use super::layout::Content;
use super::parts::{rate, tiles, topic_head};
use super::visit::PageRequest;
use super::{changes, graphs, timeline};
use crate::KafkaGroup;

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
    let groups: Vec<KafkaGroup> = visit.get(&format!("{path}/kafkaGroups")).await.unwrap_or_default();
    let backlog = match groups.iter().map(|group| group.lag).max().filter(|_| subscriptions.is_empty()) {
        Some(lag) => ("Largest lag", count(lag)),
        None => ("Largest backlog", size(number(&stats["backlogSize"]))),
    };
    let figures = [
        ("Messages in/s", per_second(&stats["msgRateIn"])),
        ("Messages out/s", per_second(&stats["msgRateOut"])),
        ("Stored", size(number(&stats["storageSize"]))),
        backlog,
    ];

    let is_refreshed = subscriptions.len().max(1) * partitions.max(1) as usize <= REFRESHED_MAX;
    let publishing = why(&visit, &path).await;
    let durability: Value = visit.get(&format!("{path}/durability")).await.unwrap_or_default();
    Ok(html! {
        (topic_head(&visit, &topic, "topic"))
        (changes::of_topic(&visit, &topic, partitions))
        div id=[is_refreshed.then_some("fresh")] {
            (tiles(&figures))
            (graphs::of(&visit, &path).await)
            @if !is_refreshed { p.muted { "This topic has too many partitions or subscriptions for automatic refresh; reload the \
                 page to update it." } }
            section.card {
                h2 { "Publishing" }
                @if let Some(line) = &line { (timeline::axis(line)) }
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
            @if subscriptions.is_empty() && groups.is_empty() { p.empty { "No subscriptions: messages are deleted unless a retention policy keeps them." } }
            @for (name, stats) in subscriptions.iter().take(SUBSCRIPTIONS_MAX) {
                @let why = why(&visit, &format!("{path}/subscription/{}", encode(name))).await;
                section.card aria-label={ "Subscription " (name) } {
                    h2 { (name) }
                    @if let Some(line) = &line { (timeline::lane(line, name)) }
                    (why)
                    (facts(stats, &visit.link("messages", &[("topic", topic.as_str()), ("subscription", name)])))
                    @if topic.domain() == Domain::Persistent { (changes::of_subscription(&topic, partitions, name)) }
                }
            }
            @for group in groups.iter().take(SUBSCRIPTIONS_MAX) {
                @let why = group.why();
                section.card {
                    h2 { (group.group) }
                    p.state.good[why.flowing] { (why.because) }
                    p.facts { span { "lag " (count(group.lag)) } span { (group.state) } span { "namespace " (group.namespace) } }
                }
            }
            @if subscriptions.len() > SUBSCRIPTIONS_MAX {
                p.muted { (subscriptions.len() - SUBSCRIPTIONS_MAX) " more subscriptions have smaller backlogs." }
            }
        }
    })
}

async fn why(visit: &PageRequest, path: &str) -> Markup {
    match visit.get::<Why>(&format!("{path}/why")).await {
        Ok(why) => html! { p.state.good[why.flowing] { (why.because) } },
        Err(page_error) => html! { p.muted { (page_error.reason) } },
    }
}

fn facts(stats: &Value, backlog_link: &str) -> Markup {
    // A consumer of a partitioned topic is in the statistics once for each partition.
    let consumers = stats["consumers"].as_array().into_iter().flatten();
    let host = |consumer| text(consumer).rsplit_once(':').map_or(text(consumer), |(host, _)| host);
    let consumers = BTreeSet::from_iter(
        consumers.map(|consumer| (text(&consumer["consumerName"]), host(&consumer["address"]))),
    );
    html! {
        p.facts {
            a href=(backlog_link) { "backlog " (count(number(&stats["msgBacklog"]))) }
            span { (per_second(&stats["msgRateOut"])) " out/s" }
            @if !consumers.is_empty() { span { (text(&stats["type"])) } }
            @for (name, host) in consumers.iter().take(CONSUMERS_SHOWN) { span { (name) " at " (host) } }
            @if consumers.len() > CONSUMERS_SHOWN { span { (consumers.len() - CONSUMERS_SHOWN) " more consumers" } }
        }
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn per_second(value: &Value) -> String {
    rate(value.as_f64().unwrap_or(0.0))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
