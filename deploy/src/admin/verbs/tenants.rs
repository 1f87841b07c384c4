//! `admin tenants …`

use anyhow::Result;
use serde_json::{Value, json};

use super::TENANT;
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const ROLES: Arg = option("admin-roles", Some('r'), "Who administers it; a list with commas").many();
const CLUSTERS: Arg =
    option("allowed-clusters", Some('c'), "Clusters it may use; a list with commas").many().required();

fn info(values: &Values) -> Result<Option<Value>> {
    let (roles, clusters) = (values.all("admin-roles"), values.all("allowed-clusters"));
    Ok(Some(json!({"adminRoles": roles, "allowedClusters": clusters})))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/tenants", &[], "All tenants"),
    get("get", "/tenants/{tenant}", &[TENANT], "Administrators and clusters of a tenant"),
    put("create", "/tenants/{tenant}", &[TENANT, ROLES, CLUSTERS], "Create a tenant").body(info),
    post("update", "/tenants/{tenant}", &[TENANT, ROLES, CLUSTERS], "Change a tenant").body(info),
    delete(
        "delete",
        "/tenants/{tenant}",
        &[TENANT, flag("force", Some('f'), "With its namespaces and topics")],
        "Delete a tenant",
    )
    .query(&[("force", "force")]),
];
