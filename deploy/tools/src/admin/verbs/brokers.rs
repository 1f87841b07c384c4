//! Defines the `admin brokers` commands.

use serde_json::json;

use crate::admin::verb::{Arg, Verb, delete, get, option, positional, post};

const CONFIG: Arg = option("config", Some('c'), "Name of the setting, as in Pulsar's broker.conf").required();

pub(super) const VERBS: &[Verb] = &[
    get("status", "/broker-stats/brokers", &[], "Show the state, zone and load of each broker"),
    get(
        "list",
        "/brokers",
        &[Arg { required: false, ..positional("cluster", "Name of the cluster [default: this broker's]") }],
        "List the ids of the active brokers",
    )
    .or("cluster", "/brokers/{cluster}"),
    get("leader-broker", "/brokers/leaderBroker", &[], "Show the leader broker, which balances the load"),
    get(
        "namespaces",
        "/brokers/{cluster}/{url}/ownedNamespaces",
        &[super::CLUSTER, option("url", None, "Id of the broker, as shown by `brokers list`").required()],
        "List the bundles that a broker owns",
    ),
    get(
        "healthcheck",
        "/brokers/health",
        &[],
        "Check that this broker can store a test message and read it back",
    ),
    get(
        "top",
        "/broker-stats/top",
        &[],
        "List the throttled topics, followed by the busiest topics, of all brokers",
    ),
    get("version", "/brokers/version", &[], "Show the version of this broker"),
    get(
        "get-internal-config",
        "/brokers/internal-configuration",
        &[],
        "Show the address of this broker's metadata store",
    ),
    get(
        "list-dynamic-config",
        "/brokers/configuration",
        &[],
        "List the settings that can be changed at run time",
    ),
    get(
        "get-all-dynamic-config",
        "/brokers/configuration/values",
        &[],
        "Show the dynamic settings that have been changed, with their values",
    ),
    post(
        "update-dynamic-config",
        "/brokers/configuration/{config}/{value}",
        &[CONFIG, option("value", Some('v'), "New value of the setting").required()],
        "Change a dynamic setting on all brokers",
    ),
    delete(
        "delete-dynamic-config",
        "/brokers/configuration/{config}",
        &[CONFIG],
        "Reset a dynamic setting to its default",
    ),
    get(
        "coordinators",
        "/brokers/coordinators",
        &[],
        "Show the numbers of group and transaction coordinators",
    ),
    post(
        "raise-coordinators",
        "/brokers/coordinators",
        &[positional("count", "New number of each kind: 32, 64, 128 or 256")],
        "Raise the numbers of group and transaction coordinators, which cannot be undone",
    )
    .body(|values| Ok(Some(json!(values.count("count")?)))),
    post("shutdown", "/brokers/shutdown", &[], "Hand over this broker's bundles and shut it down"),
    get(
        "get-runtime-config",
        "/brokers/configuration/runtime",
        &[],
        "Show the configuration that this broker is running with",
    ),
];
