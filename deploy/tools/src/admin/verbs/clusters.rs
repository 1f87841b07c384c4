//! Defines the `admin clusters` commands.

use anyhow::Result;
use serde_json::{Value, json};

use crate::admin::verb::{Arg, Values, Verb, delete, get, option, positional, post, put};

const CLUSTER: Arg = positional("cluster", "Name of the cluster");
const URL: Arg = option("url", None, "URL of the cluster's REST API, e.g. http://host:8080").required();
const BROKER_URL: Arg =
    option("broker-url", None, "Service URL of the cluster's brokers, e.g. pulsar://host:6650").required();

const ARGS: &[Arg] = &[
    CLUSTER,
    URL,
    BROKER_URL,
    option(
        "tls-trust-certs-filepath",
        None,
        "PEM file on each broker with the authorities of the cluster's certificates; it needs URLs with TLS",
    ),
    option(
        "auth-parameters",
        None,
        "Token for replicating to the cluster, as file:///PATH on each broker or as token:TOKEN",
    ),
];

fn data(values: &Values) -> Result<Option<Value>> {
    let url = values.get("url")?;
    let broker_url = values.get("broker-url")?;
    let mut record = json!({"serviceUrl": url, "brokerServiceUrl": broker_url});
    if ["pulsar+ssl://", "pulsar+quic://"].iter().any(|scheme| broker_url.starts_with(scheme)) {
        record["serviceUrlTls"] = json!(url);
        record["brokerServiceUrlTls"] = json!(broker_url);
        record["brokerClientTlsEnabled"] = json!(true);
    }
    for (flag, property) in [
        ("tls-trust-certs-filepath", "brokerClientTrustCertsFilePath"),
        ("auth-parameters", "authenticationParameters"),
    ] {
        if let Some(value) = values.find(flag) {
            record[property] = json!(value);
        }
    }
    Ok(Some(record))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/clusters", &[], "List all clusters"),
    get("get", "/clusters/{cluster}", &[super::CLUSTER], "Show the addresses of a cluster"),
    put("create", "/clusters/{cluster}", ARGS, "Register a cluster").body(data),
    post("update", "/clusters/{cluster}", ARGS, "Change a cluster's addresses").body(data),
    delete("delete", "/clusters/{cluster}", &[CLUSTER], "Delete the registration of a cluster"),
];
