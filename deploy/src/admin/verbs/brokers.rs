//! `admin brokers …`

use crate::admin::verb::{Arg, Verb, delete, get, option, post, word};

const CONFIG: Arg = option("config", Some('c'), "Name of the setting, as in Pulsar's broker.conf").required();

pub(super) const VERBS: &[Verb] = &[
    get("list", "/brokers/{cluster}", &[word("cluster", "Name of the cluster")], "Brokers that serve now"),
    get("leader-broker", "/brokers/leaderBroker", &[], "The broker that balances the load"),
    get(
        "namespaces",
        "/brokers/{cluster}/{url}/ownedNamespaces",
        &[
            word("cluster", "Name of the cluster"),
            option("url", None, "The broker, as `brokers list` names it").required(),
        ],
        "Bundles that a broker serves",
    ),
    get("healthcheck", "/brokers/health", &[], "Whether this broker reaches its metadata"),
    get("top", "/broker-stats/top", &[], "Topics that wait for a rate, then the busiest, of all brokers"),
    get("version", "/brokers/version", &[], "Version of this broker"),
    get("get-internal-config", "/brokers/internal-configuration", &[], "Where this broker's metadata is"),
    get(
        "list-dynamic-config",
        "/brokers/configuration",
        &[],
        "Settings that can be changed while brokers run",
    ),
    get("get-all-dynamic-config", "/brokers/configuration/values", &[], "Those that were changed"),
    post(
        "update-dynamic-config",
        "/brokers/configuration/{config}/{value}",
        &[CONFIG, option("value", Some('v'), "Its value").required()],
        "Change a setting of all brokers",
    ),
    delete(
        "delete-dynamic-config",
        "/brokers/configuration/{config}",
        &[CONFIG],
        "Give a setting its default back",
    ),
    post("shutdown", "/brokers/shutdown", &[], "End this broker, after it has handed its bundles over"),
    get("get-runtime-config", "/brokers/configuration/runtime", &[], "Configuration this broker runs with"),
];
