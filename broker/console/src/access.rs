//! Renders the access rules, the permissions of one user or role, and the latest refusals.

use magnetar_broker_admin::access::{Decision, Entitlement, ListedRule};
use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_metadata::access::Refusal;
use magnetar_common::text::count;
use magnetar_common::topic_name::NamespaceName;
use maud::{Markup, html};
use serde::Serialize;
use serde_json::json;

use super::action::{Action, select, text};
use super::layout::Content;
use super::parts::{field, hidden_fields, more, table, unix_time, unreachable};
use super::visit::{PageError, PageRequest};

const ROWS_MAX: usize = 200;

const TABS: [(&str, &str); 4] =
    [("users", "Users"), ("rules", "Rules"), ("permissions", "Permissions"), ("refusals", "Refusals")];
const RESOURCES: [(&str, &str); 6] = [
    ("topic", "topic or queue"),
    ("group", "group or subscription"),
    ("exchange", "exchange"),
    ("transactional-id", "transactional id"),
    ("schema", "schema"),
    ("namespace", "the namespace itself"),
];
const OPERATIONS: [&str; 9] =
    ["read", "write", "create", "delete", "alter", "describe", "describe-configs", "alter-configs", "all"];

/// Renders the heading and the tabs of the pages about access.
pub(super) fn head(visit: &PageRequest, current: &str) -> Markup {
    html! {
        h1 { "Access" }
        nav.tabs aria-label="Access" {
            @for (page, name) in TABS { a href=(visit.link(page, &[])) aria-current=[(page == current).then_some("page")] { (name) } }
        }
    }
}

fn namespace_of(visit: &PageRequest) -> Result<Option<NamespaceName>, PageError> {
    let name = visit.parameter("namespace").or(visit.parameter("in").filter(|scope| scope.contains('/')));
    name.map(str::parse).transpose().map_err(PageError::bad_request)
}

/// Returns the word that the REST API has for a part of a rule.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

pub(super) async fn rules(visit: PageRequest) -> Content {
    let namespace = namespace_of(&visit)?;
    Ok(html! {
        (head(&visit, "rules"))
        form.fields role="search" action="/console/rules" {
            label { "Namespace" input name="namespace" value=[&namespace] placeholder="public/default" required; }
            (field(&visit, "Role", "principal", "all"))
            button { "Show the rules" }
        }
        @if let Some(namespace) = &namespace { (rules_of(&visit, namespace).await?) }
    })
}

async fn rules_of(visit: &PageRequest, namespace: &NamespaceName) -> Content {
    let url = format!("/admin/v2/namespaces/{namespace}/rules");
    let rules: Vec<ListedRule> =
        visit.get(&format!("{url}?limit={}&{}", ROWS_MAX + 1, visit.query(&["principal"]))).await?;
    let add = Action::new("Add a rule", "POST", url.clone(), "The rule was added.");
    let fields = html! {
        (select("Effect", ".effect", &[("allow", "allow"), ("deny", "deny")], ""))
        (text("Role (* for all)", ".principal", "billing"))
        (select("Operation", ".operation", &OPERATIONS.map(|name| (name, name)), ""))
        (select("Resource", ".resource", &RESOURCES, ""))
        (text("Name (* for all)", ".name", "orders"))
        (select("Match", ".match", &[("literal", "the whole name"), ("prefix", "the start of the name")], ""))
    };
    let rows = html! {
        @for ListedRule { id, rule } in rules.iter().take(ROWS_MAX) {
            @let remove = Action::new(format!("Remove: {id}"), "DELETE", format!("{url}/{id}"), "The rule was removed.")
                .destructive(format!("Remove this rule? The {rule}."));
            tr {
                th scope="row" { bdi { (rule.principal) } @if let Some(host) = rule.host { " from " (host) } }
                td { (word(rule.effect)) }
                td { (word(rule.operation)) }
                td { (word(rule.resource)) }
                td { bdi { (rule.name) } }
                td { (word(rule.matching)) }
                td { (remove.form("Remove", html! {})) }
            }
        }
    };
    Ok(html! {
        div.actions { (add.folded("Add", fields)) }
        @if rules.is_empty() {
            p.empty { "No matching rules." }
        } @else {
            (table("Rules", &["Role", "Effect", "Operation", "Resource", "Name", "Match", "Action"], rows))
        }
        @if rules.len() > ROWS_MAX { p.muted { "More rules are not shown. Use the filter to find them." } }
    })
}

fn subject_form(visit: &PageRequest, page: &str) -> Markup {
    html! {
        form.fields role="search" action={ "/console/" (page) } {
            (field(visit, "User", "user", ""))
            (field(visit, "Or role", "role", ""))
            button { "Show" }
        }
    }
}

pub(super) async fn permissions(visit: PageRequest) -> Content {
    let subject = visit.query(&["user", "role"]);
    Ok(html! {
        (head(&visit, "permissions"))
        (subject_form(&visit, "permissions"))
        @if !subject.is_empty() {
            (entitlements(&visit.get::<Vec<Entitlement>>(&format!("/admin/v2/access?{subject}")).await?))
            (question(&visit).await?)
        }
    })
}

fn entitlements(found: &[Entitlement]) -> Markup {
    let rows = html! {
        @for Entitlement { scope, source, what } in found.iter().take(ROWS_MAX) {
            tr { th scope="row" { (scope) } td { (source) } td { bdi { (what) } } }
        }
    };
    html! {
        @if found.is_empty() {
            p.empty { "Nothing is allowed in the tenants that you administer." }
        } @else {
            (table("Permissions", &["Where", "Source", "What"], rows))
        }
        (more(found.len(), ROWS_MAX))
    }
}

/// Renders the form that asks for one decision, and its answer.
async fn question(visit: &PageRequest) -> Content {
    let mut answer = None;
    if let (Some(namespace), Some(_)) = (namespace_of(visit)?, visit.parameter("operation")) {
        let query = visit.query(&["user", "role", "resource", "name", "operation", "subscription"]);
        answer =
            Some(visit.get::<Decision>(&format!("/admin/v2/namespaces/{namespace}/access?{query}")).await);
    }
    let chosen = |name| visit.parameter(name).unwrap_or_default();
    Ok(html! {
        h2 { "Check a request" }
        form.fields aria-label="Check a request" action="/console/permissions" {
            (hidden_fields(visit, &["user", "role"]))
            label { "Namespace" input name="namespace" value=[visit.parameter("namespace")] placeholder="public/default" required; }
            (select("Operation", "operation", &OPERATIONS.map(|name| (name, name)), chosen("operation")))
            (select("Resource", "resource", &RESOURCES, chosen("resource")))
            (field(visit, "Name", "name", "orders"))
            (field(visit, "Subscription", "subscription", "none"))
            button { "Check" }
        }
        @match answer {
            Some(Ok(Decision { request, allowed, reason, .. })) => p #decision .state.good[allowed] {
                "The role may " @if !allowed { "not " } (request) ", because " (reason) "."
            },
            Some(Err(error)) => p.alert { (error.reason) },
            None => {},
        }
    })
}

pub(super) async fn refusals(visit: PageRequest) -> Content {
    let refusals: Gathered<Refusal> =
        visit.get(&format!("/admin/v2/refusals?{}", visit.query(&["user", "role"]))).await?;
    let rows = html! {
        @for refusal in refusals.items.iter().take(ROWS_MAX) {
            tr {
                th scope="row" { a href=(visit.link("permissions", &[("role", &refusal.role)])) { bdi { (refusal.role) } } }
                td { @if let Some(host) = refusal.host { (host) } }
                td { bdi { (refusal.request) } }
                td { bdi { (refusal.reason) } }
                td { (count(refusal.count)) }
                td { (unix_time(refusal.last_time_ms)) }
            }
        }
    };
    Ok(html! {
        (head(&visit, "refusals"))
        (subject_form(&visit, "refusals"))
        div #fresh {
            (unreachable(&refusals.unreachable))
            @if refusals.items.is_empty() {
                p.empty { "The brokers remember no refusal in the tenants that you administer." }
            } @else {
                (table("Refusals", &["Role", "From", "May not", "Because", "Times", "Last (UTC)"], rows))
            }
            (more(refusals.items.len(), ROWS_MAX))
        }
    })
}
