//! Renders the list of tenants, and the page on which a tenant is edited and gets its namespaces.

use std::collections::HashSet;

use axum::http::StatusCode;
use futures::stream::{self, StreamExt};
use magnetar_broker_admin::survey::Row;
use magnetar_broker_admin::tenancy::storage_quotas::{AccountUsage, State};
use magnetar_broker_maintenance::deletion::DeletionStatus;
use magnetar_broker_metadata::namespace::TenantInfo;
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::check_part;
use maud::{Markup, html};
use serde_json::{Map, Value};

use super::action::{Action, in_path, number, text};
use super::layout::Content;
use super::parts::{USAGE, table, usage_cells};
use super::topics::summary;
use super::visit::{PageError, PageRequest};

const TENANTS_MAX: usize = 100;
const CONCURRENT_TENANTS: usize = 32;
const NAMESPACES_MAX: usize = 500;

pub(super) async fn all(visit: PageRequest) -> Content {
    let found = summary(&visit, "limit=0").await?;
    let missing = found.missing_bundles();
    let mut tenants = found.tenants;
    if visit.parameter("in").is_none() {
        // Tenants without topics are added from the tenant list, which only a superuser may read.
        let mut names: Vec<String> = visit.get("/admin/v2/tenants").await.unwrap_or_default();
        let listed = HashSet::<&str>::from_iter(tenants.iter().map(|row| row.name.as_str()));
        names.retain(|name| !listed.contains(name.as_str()));
        tenants.extend(names.into_iter().map(|name| Row { name, usage: Default::default() }));
    }
    let all = tenants.len();
    let skipped: usize = visit.parameter("skip").unwrap_or("0").parse().map_err(PageError::bad_request)?;
    let shown = Vec::from_iter(tenants.into_iter().skip(skipped).take(TENANTS_MAX));
    let next = skipped.saturating_add(TENANTS_MAX);
    let next_page = visit.link("tenants", &[("skip", &next.to_string())]);
    let rows = stream::iter(shown).map(|tenant| row(&visit, tenant));
    let rows: Vec<Markup> = rows.buffered(CONCURRENT_TENANTS).collect().await;
    let rows = html! { @for cells in &rows { (cells) } };
    Ok(html! {
        h1 { "Tenants" @if let Some(scope) = visit.parameter("in") { small { " in " (scope) } } }
        @if let Some(missing) = &missing { p.alert { (missing) "." } }
        (creation(&visit).await)
        (table("Tenants", &[&["Tenant", "Topics"][..], &USAGE, &["Throttled", "Storage quota", "Limits"]].concat(), rows))
        @if next < all {
            p.muted { "The tenants that store the most data come first. " a href=(next_page) { "Next page" } }
        }
    })
}

async fn row(visit: &PageRequest, tenant: Row) -> Markup {
    let name = tenant.name.as_str();
    let usage = &tenant.usage;
    let limits = limits(visit, name).await;
    let quotas =
        visit.get::<Vec<AccountUsage>>(&format!("/admin/v2/tenants/{name}/storage-quotas")).await.ok();
    html! {
        tr {
            th scope="row" { a href=(visit.link("tenant", &[("name", name)])) { (name) } }
            td { a href=(visit.link("topics", &[("in", name)])) aria-label={ (usage.topics) " topics of " (name) } { (count(usage.topics)) } } (usage_cells(usage)) td { (count(usage.throttled)) } td { (storage_quotas(name, quotas)) }
            td { (limits) }
        }
    }
}

async fn limits(visit: &PageRequest, tenant: &str) -> Markup {
    let record = visit.get::<Map<String, Value>>(&format!("/admin/v2/resourcegroups/tenant:{tenant}")).await;
    html! {
        @match record {
            Ok(record) => @for (name, value) in record {
                @if let Some(limit @ 1..) = value.as_u64() { div { span.muted { (name) } " " (count(limit)) } }
            },
            Err(page_error) => span.muted title=(page_error.reason) {
                @if page_error.status == StatusCode::NOT_FOUND { "none" } @else { "not shown" }
            },
        }
    }
}

/// Shows the usage under the quotas of a tenant and its namespaces. `quotas` is `None` if the visitor may not see them.
fn storage_quotas(tenant: &str, quotas: Option<Vec<AccountUsage>>) -> Markup {
    html! {
        @match quotas {
            None => span.muted { "not shown" },
            Some(quotas) if quotas.is_empty() => span.muted { "none" },
            Some(quotas) => @for AccountUsage { name, quota_bytes, used_bytes, state, filled_by_retention } in quotas {
                div {
                    @if name != tenant { span.muted { (name) } " " }
                    @match used_bytes { Some(used) => (size(used)), None => "unknown" }
                    " of " (size(quota_bytes))
                    @if state == State::Full { " " strong { "full" } }
                    @if filled_by_retention { ", mostly from its own retention; lower the retention or raise the quota" }
                }
            },
        }
    }
}

async fn creation(visit: &PageRequest) -> Markup {
    let clusters: Vec<String> = visit.get("/admin/v2/clusters").await.unwrap_or_default();
    let allowed_clusters = if clusters.len() == 1 { clusters.clone() } else { Vec::new() };
    let fields = html! {
        (text("Name", "name", "shop"))
        (tenant_fields(&TenantInfo { allowed_clusters, ..TenantInfo::default() }, &clusters))
    };
    let action =
        Action::new("Create a tenant", "PUT", "/admin/v2/tenants/{name}".into(), "The tenant was created.");
    html! { div.actions { (action.built_by("tenant").then("/console/tenant?name={name}".into()).folded("Create", fields)) } }
}

/// Renders the fields of a tenant's record. A change replaces the whole record, so the form also holds the unknown fields.
fn tenant_fields(info: &TenantInfo, clusters: &[String]) -> Markup {
    let removed = info.allowed_clusters.iter().filter(|cluster| !clusters.contains(cluster));
    html! {
        input type="hidden" name="record" value=(serde_json::to_string(info).unwrap_or_default());
        label { "Administrators, one role on each line" textarea name="roles" rows="2" spellcheck="false" { (info.admin_roles.join("\n")) } }
        fieldset {
            legend { "Allowed clusters" }
            @for cluster in clusters.iter().chain(removed) {
                label.check { input type="checkbox" name={ "cluster:" (cluster) } checked[info.allowed_clusters.contains(cluster)]; (cluster) }
            }
        }
    }
}

pub(super) async fn show(visit: PageRequest) -> Content {
    let name = visit.parameter("name").unwrap_or_default();
    check_part(name, "tenant name").map_err(PageError::bad_request)?;
    let path = format!("/admin/v2/tenants/{}", in_path(name));
    let info: TenantInfo = visit.get(&path).await?;
    let clusters: Vec<String> = visit.get("/admin/v2/clusters").await?;
    let namespaces_path = format!("/admin/v2/namespaces/{}", in_path(name));
    let namespaces: Vec<String> = visit.get(&namespaces_path).await?;
    let deletion: DeletionStatus = visit.get(&format!("{path}/deletion")).await?;
    let being_deleted = |is_shown: bool| html! { @if is_shown { " " span.chip.muted { "being deleted" } } };
    let create = Action::new(
        "Create a namespace",
        "PUT",
        format!("{namespaces_path}/{{name}}"),
        "The namespace was created.",
    );
    let pools = super::pools::section(&visit, &path).await;
    let cap = Action::new(
        "Cap the replicas",
        "PUT",
        format!("/admin/v2/resourcegroups/tenant:{}", in_path(name)),
        "The limit on replicas was changed.",
    );
    let edit = Action::new("Edit", "POST", path.clone(), "The tenant was changed.");
    let delete = Action::new("Delete", "DELETE", path, "The tenant was deleted.")
        .destructive(format!("Delete the tenant {name}?"))
        .then("/console/tenants".into());
    let rows = html! {
        @for namespace in namespaces.iter().take(NAMESPACES_MAX) {
            tr {
                th scope="row" { a href=(visit.link("topics", &[("in", namespace)])) { (namespace) } (being_deleted(deletion.namespaces_being_deleted.contains(namespace))) }
                td { a href=(visit.link("settings", &[("namespace", namespace)])) { "Settings" } }
            }
        }
    };
    Ok(html! {
        h1 { small { "Tenant " } (name) (being_deleted(deletion.is_being_deleted)) }
        p.facts { span { "Administrators" (names(&info.admin_roles)) } span { "Allowed clusters" (names(&info.allowed_clusters)) } }
        div.actions {
            (create.folded("Create", text("Name", "name", "orders")))
            (edit.editing(&info).built_by("tenant").folded("Save", tenant_fields(&info, &clusters)))
            (cap.folded("Set the cap", number("Most bookies for a new ledger, or 0 for no limit", ".maxReplicas", 0, None)))
            (delete.folded("Delete the tenant", html! { p { "Only a tenant without namespaces can be deleted." } }))
        }
        @if namespaces.is_empty() { p.empty { "The tenant has no namespace yet. Create one for its topics." } }
        @else { (table("Namespaces", &["Namespace", "Policies"], rows)) }
        @if namespaces.len() > NAMESPACES_MAX { p.muted { (count((namespaces.len() - NAMESPACES_MAX) as u64)) " more are not shown." } }
        (pools)
    })
}

fn names(names: &[String]) -> Markup {
    html! { ":" @if names.is_empty() { " none" } @for name in names { " " bdi.chip { (name) } } }
}
