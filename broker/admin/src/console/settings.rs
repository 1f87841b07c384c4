//! Renders the console's page for the policies and the grants of a topic or a namespace.

use std::collections::BTreeMap;

use magnetar_broker_core::calls::routes::topic_path;
use magnetar_broker_topic::policies::POLICIES;
use magnetar_common::topic_name::NamespaceName;
use maud::{Markup, html};
use serde_json::Value;

use super::action::{Action, checkbox, in_path, number, select, text};
use super::layout::Content;
use super::parts::topic_head;
use super::visit::{PageError, PageRequest};

/// A policy that has a form of its own. Every other policy is edited as JSON.
struct Editor {
    title: &'static str,
    /// The last part of the policy's REST path below a namespace, and below a topic.
    paths: [&'static str; 2],
    /// The label and the name of each number, as in [`super::action`]. A policy without numbers is a switch.
    numbers: &'static [(&'static str, &'static str)],
    can_delete_messages: bool,
}

const fn limit(
    title: &'static str,
    paths: [&'static str; 2],
    numbers: &'static [(&'static str, &'static str)],
) -> Editor {
    Editor { title, paths, numbers, can_delete_messages: false }
}

const EDITORS: [Editor; 8] = [
    Editor {
        title: "Retention of acknowledged messages",
        paths: ["retention"; 2],
        numbers: &[
            ("Minutes (-1 for ever)", ".retentionTimeInMinutes"),
            ("Megabytes (-1 for any size)", ".retentionSizeInMB"),
        ],
        can_delete_messages: true,
    },
    Editor {
        title: "Message TTL",
        paths: ["messageTTL"; 2],
        numbers: &[("Seconds (0 for none)", ".")],
        can_delete_messages: true,
    },
    Editor {
        title: "Compaction threshold",
        paths: ["compactionThreshold"; 2],
        numbers: &[("Bytes (0 for no compaction)", ".")],
        can_delete_messages: true,
    },
    limit("Deduplication", ["deduplication", "deduplicationEnabled"], &[]),
    limit(
        "Publish rate",
        ["publishRate"; 2],
        &[
            ("Messages/s (-1 for any)", ".publishThrottlingRateInMsg"),
            ("Bytes/s (-1 for any)", ".publishThrottlingRateInByte"),
        ],
    ),
    limit(
        "Dispatch rate",
        ["dispatchRate"; 2],
        &[
            ("Messages (-1 for any)", ".dispatchThrottlingRateInMsg"),
            ("Bytes (-1 for any)", ".dispatchThrottlingRateInByte"),
            ("Period in seconds", ".ratePeriodInSecond"),
        ],
    ),
    limit("Maximum producers", ["maxProducersPerTopic", "maxProducers"], &[("Producers (0 for any)", ".")]),
    limit("Maximum consumers", ["maxConsumersPerTopic", "maxConsumers"], &[("Consumers (0 for any)", ".")]),
];

/// The topic or namespace that the page is about.
struct Subject {
    name: String,
    path: String,
    is_topic: bool,
}

pub(super) async fn show(visit: PageRequest) -> Content {
    let (subject, head) = if let Some(name) = visit.parameter("namespace") {
        let name: NamespaceName = name.parse().map_err(PageError::bad_request)?;
        let head = html! {
            h1 { small { "Namespace " } (name) }
            p.muted { "These settings apply to each of " a href=(visit.link("topics", &[("in", name.as_str())])) { "its topics" } " that has none of its own." }
        };
        (
            Subject { name: name.to_string(), path: format!("/admin/v2/namespaces/{name}"), is_topic: false },
            head,
        )
    } else {
        let topic = visit.topic()?.without_partition();
        let link = visit.link("settings", &[("namespace", topic.namespace().as_str())]);
        let head = html! {
            (topic_head(&visit, &topic, "settings"))
            p.muted { "A policy that is not set here comes from the namespace " a href=(link) { (topic.namespace()) } "." }
        };
        (Subject { name: topic.local().to_owned(), path: topic_path(&topic), is_topic: true }, head)
    };
    let grants: BTreeMap<String, Vec<String>> = visit.get(&format!("{}/permissions", subject.path)).await?;
    Ok(html! {
        (head)
        h2 { "Policies" }
        div.rows {
            @for editor in &EDITORS { (policy(&visit, &subject, editor).await?) }
            (backlog_quota(&visit, &subject).await?)
            (other_policy(&subject))
        }
        h2 { "Permissions" }
        (permissions(&subject, &grants))
    })
}

/// Renders one policy with its state, its form and the button that removes it.
fn row(title: &str, state: Option<String>, set: Markup, remove: Action) -> Markup {
    html! {
        details name="policy" {
            summary { span { (title) } span.muted[state.is_none()] { (state.as_deref().unwrap_or("not set")) } }
            (set)
            @if state.is_some() { (remove.form("Remove", html! {})) }
        }
    }
}

async fn policy(visit: &PageRequest, subject: &Subject, editor: &Editor) -> Content {
    let url = format!("{}/{}", subject.path, editor.paths[usize::from(subject.is_topic)]);
    let value: Value = visit.get(&url).await?;
    let of = |name: &str| if name == "." { value.as_i64() } else { value[&name[1..]].as_i64() };
    let fields = html! {
        @for (label, name) in editor.numbers { (number(label, name, -1, of(name))) }
        @if editor.numbers.is_empty() { (checkbox("On", ".", value == true)) }
    };
    let state = match &value {
        Value::Null => None,
        Value::Bool(is_on) => Some(if *is_on { "on" } else { "off" }.to_owned()),
        _ => {
            let part = |(label, name): &(&str, &str)| {
                let unit = label.split(" (").next().unwrap_or(label).to_lowercase();
                of(name)
                    .filter(|number| *number >= 0)
                    .map_or(format!("{unit}: unlimited"), |number| format!("{unit}: {number}"))
            };
            Some(Vec::from_iter(editor.numbers.iter().map(part)).join(", "))
        }
    };
    let action = |title: String, method, done| {
        let action = Action::new(title, method, url.clone(), done);
        let question =
            format!("Change this policy of {}? Messages that it no longer keeps are deleted.", subject.name);
        if editor.can_delete_messages { action.destructive(question) } else { action }
    };
    let set = action(editor.title.into(), "POST", "The policy was saved.").form("Save", fields);
    Ok(row(
        editor.title,
        state,
        set,
        action(format!("Remove: {}", editor.title), "DELETE", "The policy was removed."),
    ))
}

async fn backlog_quota(visit: &PageRequest, subject: &Subject) -> Content {
    let quotas: Value = visit.get(&format!("{}/backlogQuotaMap", subject.path)).await?;
    let bytes = quotas["destination_storage"]["limitSize"].as_i64();
    let chosen = &quotas["destination_storage"]["policy"];
    let choices = [
        ("producer_request_hold", "make producers wait"),
        ("producer_exception", "reject producers"),
        ("consumer_backlog_eviction", "delete the oldest messages"),
    ];
    let fields = html! {
        (number("Bytes", ".limitSize", -1, bytes)) (select("Above it", ".policy", &choices, chosen.as_str().unwrap_or_default()))
    };
    let url = format!("{}/backlogQuota", subject.path);
    let set = Action::new("Backlog quota", "POST", url.clone(), "The policy was saved.").destructive(
        format!("Set this quota for {}? It can block producers or delete messages.", subject.name),
    );
    let remove = Action::new("Remove: Backlog quota", "DELETE", url, "The policy was removed.");
    Ok(row("Backlog quota", bytes.map(|bytes| format!("bytes: {bytes}")), set.form("Save", fields), remove))
}

fn other_policy(subject: &Subject) -> Markup {
    let paths = POLICIES
        .iter()
        .map(|policy| if subject.is_topic { policy.topic_path } else { policy.namespace_path });
    let mut choices = Vec::from_iter(paths.filter(|path| !path.is_empty()).map(|path| (path, path)));
    choices.sort_unstable();
    let fields = html! {
        (select("Policy", "policy", &choices, ""))
        label.wide { "Value as JSON; null removes the policy" textarea name="." rows="3" spellcheck="false" required {} }
    };
    let action = Action::new(
        "Any other policy",
        "POST",
        format!("{}/{{policy}}", subject.path),
        "The policy was saved.",
    )
    .destructive(format!("Change this policy of {}? Some policies delete messages or topics.", subject.name));
    html! { details name="policy" { summary { span { "Any other policy" } } (action.built_by("policy").form("Save", fields)) } }
}

fn permissions(subject: &Subject, grants: &BTreeMap<String, Vec<String>>) -> Markup {
    let url = format!("{}/permissions", subject.path);
    let grant =
        Action::new("Grant permissions", "POST", format!("{url}/{{role}}"), "The permissions were granted.");
    let fields = html! { (text("Role", "role", "billing")) (checkbox("produce", "produce", false)) (checkbox("consume", "consume", false)) };
    html! {
        @if grants.is_empty() { p.empty { "No role has been granted a permission." } } @else {
            div.rows {
                @for (role, actions) in grants {
                    @let revoke = Action::new(format!("Revoke: {role}"), "DELETE", format!("{url}/{}", in_path(role)), "The permissions were revoked.");
                    details name="policy" { summary { bdi { (role) } span { (actions.join(", ")) } } (revoke.form("Revoke", html! {})) }
                }
            }
        }
        div.actions { (grant.built_by("grant").folded("Grant", fields)) }
    }
}
