//! Defines the `admin clusters` commands.

use anyhow::Result;
use serde_json::{Value, json};

use crate::admin::verb::{Arg, Values, Verb, delete, get, option, positional, post, put};

const CLUSTER: Arg = positional("cluster", "Name of the cluster");
const URL: Arg = option("url", None, "URL of the cluster's REST API, e.g. http://host:8080").required();
const BROKER_URL: Arg =
    option("broker-url", None, "Service URL of the cluster's brokers, e.g. pulsar://host:6650").required();

fn data(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({"serviceUrl": values.get("url")?, "brokerServiceUrl": values.get("broker-url")?})))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/clusters", &[], "List all clusters"),
    get("get", "/clusters/{cluster}", &[CLUSTER], "Show the addresses of a cluster"),
    put("create", "/clusters/{cluster}", &[CLUSTER, URL, BROKER_URL], "Register a cluster").body(data),
    post("update", "/clusters/{cluster}", &[CLUSTER, URL, BROKER_URL], "Change a cluster's addresses")
        .body(data),
    delete("delete", "/clusters/{cluster}", &[CLUSTER], "Delete the registration of a cluster"),
];
