//! Renders the subjects of a namespace's schema registry, and the versions of one.

use maud::{Markup, html};
use serde_json::Value;

use super::action::in_path;
use super::json::indented;
use super::layout::Content;
use super::parts::{field, more, plain};
use super::visit::PageRequest;

const SUBJECTS_MAX: usize = 200;
const VERSIONS_SHOWN: usize = 10;

pub(super) async fn show(visit: PageRequest) -> Content {
    let namespace = visit.namespace()?;
    let path = format!("/schema-registry/{namespace}/subjects");
    let content = match visit.parameter("subject") {
        Some(subject) => versions(&visit, &format!("{path}/{}/versions", in_path(subject)), subject).await?,
        None => subjects(&visit, namespace.as_str(), visit.get(&path).await?),
    };
    Ok(html! {
        h1 { "Schemas" }
        form.fields role="search" action="/console/schemas" {
            (field(&visit, "Namespace", "namespace", namespace.as_str()))
            (field(&visit, "Subject contains", "match", ""))
            button { "List the subjects" }
        }
        (content)
        p.muted { "This is the schema registry of Kafka's clients. The schemas of Pulsar's clients are on their topics' pages." }
    })
}

fn subjects(visit: &PageRequest, namespace: &str, mut names: Vec<String>) -> Markup {
    names.retain(|name| name.contains(visit.parameter("match").unwrap_or_default()));
    html! {
        @if names.is_empty() { p.empty { "No matching subjects." } }
        ul.messages {
            @for name in names.iter().take(SUBJECTS_MAX) {
                li { a href=(visit.link("schemas", &[("namespace", namespace), ("subject", name)])) { bdi { (name) } } }
            }
        }
        (more(names.len(), SUBJECTS_MAX))
    }
}

async fn versions(visit: &PageRequest, path: &str, subject: &str) -> Content {
    let numbers: Vec<u64> = visit.get(path).await?;
    let mut versions = Vec::new();
    for number in numbers.iter().rev().take(VERSIONS_SHOWN) {
        versions.push(visit.get::<Value>(&format!("{path}/{number}")).await?);
    }
    Ok(html! {
        h2 { bdi { (subject) } }
        @for version in &versions {
            section.card {
                h2 { "Version " (plain(&version["version"])) }
                p.facts { span.chip { (version["schemaType"].as_str().unwrap_or("AVRO")) } span { "id " (plain(&version["id"])) } }
                pre { (indented(&plain(&version["schema"]))) }
            }
        }
        @if numbers.len() > VERSIONS_SHOWN { p.muted { (numbers.len() - VERSIONS_SHOWN) " older versions are not shown." } }
    })
}
