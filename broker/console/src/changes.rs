//! Declares the console's actions on namespaces, topics and subscriptions.

use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, encode};
use maud::{Markup, html};

use super::action::{Action, checkbox, number, select, text};
use super::visit::PageRequest;

pub(super) fn of_namespace(name: &NamespaceName) -> Markup {
    let delete =
        Action::new("Delete", "DELETE", format!("/admin/v2/namespaces/{name}"), "The namespace was deleted.")
            .destructive(format!("Delete the namespace {name} with its policies? This cannot be undone."))
            .then(format!("/console/tenant?name={}", encode(name.tenant())));
    html! { div.actions { (delete.folded("Delete the namespace", html! { p { "Only a namespace without topics can be deleted." } })) } }
}

/// Renders the form that adds partitions to a topic that has some.
pub(super) fn add_partitions(topic: &TopicName, partitions: u32) -> Markup {
    let grow = Action::new(
        "Add partitions",
        "POST",
        format!("{}/partitions", topic_path(topic)),
        "The partitions were added.",
    )
    .destructive(format!(
        "Add partitions to {}? They cannot be removed, and many keys move to another partition.",
        topic.local()
    ));
    let label = format!("New number of partitions (now {partitions})");
    html! { @if partitions > 0 { div.actions { (grow.folded("Add", number(&label, ".", i64::from(partitions) + 1, None))) } } }
}

pub(super) fn create_topic(visit: &PageRequest) -> Markup {
    let scope = visit.parameter("in").unwrap_or("public/default");
    let namespace = if scope.contains('/') { scope.to_owned() } else { format!("{scope}/") };
    let fields = html! {
        label { "Namespace" input name="namespace" value=(namespace) pattern="[^\\/]+/[^\\/]+" title="tenant/namespace" required; }
        (text("Name", "name", "orders"))
        (number("Partitions (0 for none)", "partitions", 0, Some(0)))
    };
    let action =
        Action::new("Create a topic", "PUT", "/admin/v2/persistent".into(), "The topic was created.");
    html! { div.actions { (action.built_by("topic").folded("Create", fields)) } }
}

/// Renders the actions on a topic. `partitions` is 0 for a topic without partitions and for one partition.
pub(super) fn of_topic(visit: &PageRequest, topic: &TopicName, partitions: u32) -> Markup {
    let path = topic_path(topic);
    let name = topic.local();
    let publish = Action::new(
        "Publish",
        "POST",
        path.replacen("/admin/v2/", "/topics/", 1) + "?partitioner=auto",
        "The message was published.",
    );
    let message = html! {
        label { "Key" input name="key"; }
        label.wide { "Properties, one NAME=VALUE on each line" textarea name="properties" rows="2" spellcheck="false" {} }
        label.wide { "Payload" textarea name="payload" rows="5" spellcheck="false" {} }
    };
    let subscribe = Action::new(
        "Add a subscription",
        "PUT",
        format!("{path}/subscription/{{name}}"),
        "The subscription was created.",
    );
    let subscription = html! {
        (text("Name", "name", "billing"))
        (select("Start at", "position", &[("latest", "the next message"), ("earliest", "the oldest stored message")], ""))
    };
    let purge = Action::new("Purge", "DELETE", format!("{path}/truncate"), "The topic was purged.")
        .destructive(format!(
            "Delete the stored messages of {name}, for every subscription? This cannot be undone."
        ));
    let whole = if partitions > 0 { "/partitions" } else { "" };
    let delete =
        Action::new("Delete", "DELETE", format!("{path}{whole}?force={{force}}"), "The topic was deleted.")
            .destructive(format!(
                "Delete {name} with all its messages and subscriptions? This cannot be undone."
            ))
            .then(
                visit.link(
                    "topics",
                    &[("in", visit.parameter("in").map_or(topic.namespace().as_str(), |_| ""))],
                ),
            );
    html! {
        div.actions {
            (publish.built_by("message").folded("Publish the message", message))
            @if topic.domain() == Domain::Persistent {
                (subscribe.built_by("subscription").folded("Add", subscription))
                (purge.folded("Purge the topic", html! { p { "This deletes the stored messages, and keeps the topic and its subscriptions." } }))
            }
            @if topic.partition().is_none() {
                (delete.folded("Delete the topic", checkbox("Disconnect its clients", "force", false)))
            }
        }
    }
}

pub(super) fn of_subscription(topic: &TopicName, partitions: u32, name: &str) -> Markup {
    let path = format!("{}/subscription/{}", topic_path(topic), encode(name));
    let reset =
        Action::new("Reset the position", "POST", format!("{path}/resetcursor"), "The position was reset.")
            .destructive(format!(
                "Move {name}? It receives later messages again, and never receives earlier ones."
            ));
    let positions =
        [("earliest", "the oldest stored message"), ("latest", "the next message"), ("time", "a time")];
    let position = html! {
        (select("Move to", "position", &positions, ""))
        label { "Time (UTC)" input name="time" type="datetime-local" step="1"; }
    };
    let skip = Action::new("Skip", "POST", format!("{path}/skip/{{count}}"), "The entries were skipped.")
        .destructive(format!("Skip these entries? {name} will never receive them."));
    let clear =
        Action::new("Purge the backlog", "POST", format!("{path}/skip_all"), "The backlog was purged.")
            .destructive(format!("Skip the whole backlog? {name} will never receive these messages."));
    let delete =
        Action::new("Delete", "DELETE", format!("{path}?force={{force}}"), "The subscription was deleted.")
            .destructive(format!("Delete the subscription {name} and its backlog? This cannot be undone."));
    html! {
        div.actions {
            (reset.built_by("position").folded("Reset", position))
            // The oldest entries are defined only within one partition.
            @if partitions == 0 { (skip.folded("Skip entries", number("Number of entries", "count", 1, Some(1)))) }
            (clear.folded("Purge", html! { p { "This acknowledges every message in the backlog." } }))
            (delete.folded("Delete the subscription", checkbox("Disconnect its consumers", "force", false)))
        }
    }
}
