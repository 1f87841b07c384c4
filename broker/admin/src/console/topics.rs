//! Lists of topics.

use magnetar_common::text::{count, size};
use magnetar_common::topic_name::encode;
use maud::html;

use super::layout::Content;
use super::parts::{field, kept, topic_table};
use super::visit::{Refusal, Visit};
use crate::survey::{Sort, Summary};

/// Of the tenant or namespace that the visitor has chosen, or of the cluster.
pub(super) async fn summary(visit: &Visit, query: &str) -> Result<Summary, Refusal> {
    let of = match visit.parameter("in").map(|scope| (scope, scope.split_once('/'))) {
        None => "broker-stats".to_owned(),
        Some((tenant, None)) => format!("tenants/{}", encode(tenant)),
        Some((_, Some((tenant, namespace)))) => {
            format!("namespaces/{}/{}", encode(tenant), encode(namespace))
        }
    };
    visit.get(&format!("/admin/v2/{of}/summary?{query}")).await
}

pub(super) async fn all(visit: Visit) -> Content {
    let (sort, text) =
        (visit.parameter("sort").unwrap_or("backlog"), visit.parameter("match").unwrap_or_default());
    let found = summary(&visit, &format!("limit=100&sort={}&match={}", encode(sort), encode(text))).await?;
    Ok(html! {
        h1 { "Topics" }
        form.fields role="search" action="/console/topics" {
            (field(&visit, "Name contains", "match", ""))
            (field(&visit, "Tenant or namespace", "in", "all"))
            (kept(&visit, &["sort"]))
            button { "Filter" }
        }
        nav.tabs aria-label="Order" {
            @for (name, _) in Sort::ALL {
                a href=(visit.link("topics", &[("sort", name), ("match", text)]))
                    aria-current=[(name == sort).then_some("true")] { "By " (name) }
            }
        }
        div #fresh {
            @for broker in found.brokers.iter().filter(|broker| broker.error.is_some()) {
                p.alert { "Broker " (broker.id) " does not answer: its topics are missing here." }
            }
            @if found.topics.is_empty() { p.empty { "No such topic." } } @else { (topic_table(&visit, &found.topics, "topic")) }
            p.muted {
                (found.topics.len()) " of " (count(found.total.topics)) " topics, which store "
                (size(found.total.storage_size)) ". A backlog counts entries: a batch is one."
                @if found.unmeasured > 0 { " " (count(found.unmeasured)) " more are not measured yet." }
            }
        }
    })
}

pub(super) async fn of_dead_letters(visit: Visit) -> Content {
    let found = summary(&visit, "limit=100&match=-DLQ").await?;
    Ok(html! {
        h1 { "Dead letters" }
        div #fresh {
            @if found.topics.is_empty() {
                p.empty { "No topic has -DLQ in its name." }
            } @else {
                (topic_table(&visit, &found.topics, "letters"))
            }
        }
        form.fields action="/console/letters" {
            (field(&visit, "A dead-letter topic of another name", "topic", "shop/orders/failed"))
            (kept(&visit, &["in"]))
            button { "Open it" }
        }
    })
}
