//! Defines the `admin tenants` commands.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::TENANT;
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const ROLES: Arg =
    option("admin-roles", Some('r'), "Roles that administer the tenant, comma-separated [default: none]")
        .many();
const CLUSTERS: Arg = option(
    "allowed-clusters",
    Some('c'),
    "Clusters that the tenant may use, comma-separated [default: the only one]",
)
.many()
.or_only_cluster();

fn info(values: &Values) -> Result<Option<Value>> {
    let roles = values.names("admin-roles");
    let clusters = values.names("allowed-clusters");
    Ok(Some(json!({"adminRoles": roles, "allowedClusters": clusters})))
}

/// An update without any option would only remove the administrators.
fn changed_info(values: &Values) -> Result<Option<Value>> {
    ensure!(
        values.is_given(ROLES.name) || values.is_given(CLUSTERS.name),
        "give --admin-roles, --allowed-clusters or both"
    );
    info(values)
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/tenants", &[], "List all tenants"),
    get("get", "/tenants/{tenant}", &[TENANT], "Show the admin roles and allowed clusters of a tenant"),
    put("create", "/tenants/{tenant}", &[TENANT, ROLES, CLUSTERS], "Create a tenant").body(info),
    post(
        "update",
        "/tenants/{tenant}",
        &[TENANT, ROLES, CLUSTERS],
        "Replace the admin roles and allowed clusters of a tenant",
    )
    .body(changed_info),
    delete(
        "delete",
        "/tenants/{tenant}",
        &[TENANT, flag("force", Some('f'), "Also delete all namespaces and topics of the tenant")],
        "Delete a tenant",
    )
    .query(&[("force", "force")]),
    get(
        "deletion-status",
        "/tenants/{tenant}/deletion",
        &[TENANT],
        "Show whether a tenant is being deleted, and how many topics are left",
    ),
];
