//! Defines the `admin pools` commands, and those that choose the pools of a tenant or a namespace.

use anyhow::Result;
use magnetar_common::pools::PoolName;
use serde_json::Value;

use super::{NAMESPACE, TENANT};
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post};

const POOL: Arg = option("pool", Some('p'), "Name of the pool, as in the servers' --pool").required();

fn pool(values: &Values) -> Result<Option<Value>> {
    let name: PoolName = values.get(POOL.name)?.parse()?;
    Ok(Some(name.as_str().into()))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/pools", &[], "Show each pool with its brokers, bookies, tenants and namespaces"),
    get("sizing", "/pools/sizing", &[], "Show the size of each pool and the controller's latest decisions"),
];

pub(super) const TENANT_VERBS: &[Verb] = &[
    get("get-pools", "/tenants/{tenant}/pools", &[TENANT], "Show the pools of a tenant"),
    post(
        "set-broker-pool",
        "/tenants/{tenant}/pools/brokers",
        &[TENANT, POOL],
        "Serve a tenant by the brokers of a pool",
    )
    .body(pool),
    post(
        "set-bookie-pool",
        "/tenants/{tenant}/pools/bookies",
        &[TENANT, POOL],
        "Store a tenant on the bookies of a pool",
    )
    .body(pool),
    delete(
        "remove-broker-pool",
        "/tenants/{tenant}/pools/brokers",
        &[TENANT],
        "Return a tenant to the default pool's brokers",
    ),
    delete(
        "remove-bookie-pool",
        "/tenants/{tenant}/pools/bookies",
        &[TENANT],
        "Return a tenant to the default pool's bookies",
    ),
];

pub(super) const NAMESPACE_VERBS: &[Verb] = &[
    get("get-pools", "/namespaces/{namespace}/pools", &[NAMESPACE], "Show the pools of a namespace"),
    post(
        "set-broker-pool",
        "/namespaces/{namespace}/pools/brokers",
        &[NAMESPACE, POOL],
        "Serve a namespace by the brokers of a pool",
    )
    .body(pool),
    post(
        "set-bookie-pool",
        "/namespaces/{namespace}/pools/bookies",
        &[NAMESPACE, POOL],
        "Store a namespace on the bookies of a pool",
    )
    .body(pool),
    delete(
        "remove-broker-pool",
        "/namespaces/{namespace}/pools/brokers",
        &[NAMESPACE],
        "Return a namespace to its tenant's brokers",
    ),
    delete(
        "remove-bookie-pool",
        "/namespaces/{namespace}/pools/bookies",
        &[NAMESPACE],
        "Return a namespace to its tenant's bookies",
    ),
];
