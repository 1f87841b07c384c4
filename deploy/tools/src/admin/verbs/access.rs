//! Defines the commands of `admin rules` and `admin access`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::NAMESPACE;
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, positional, post};

const PRINCIPAL: Arg = option("role", None, "Role or user that the rule is about, or * for all").required();
const ONLY_PRINCIPAL: Arg = option("role", None, "List only the rules about this role");
const RESOURCE: Arg = option("resource", None, "Type of resource: topic (or queue), group (or subscription), exchange, transactional-id, schema or namespace").required();
const NAME: Arg = option("name", None, "Name of the resource, without the namespace");
const RULE_NAME: Arg = option("name", None, "Name of the resource, without the namespace, or * for all");
const PREFIX: Arg = option("prefix", None, "Start of the names of the resources, instead of --name");
const OPERATION: Arg = option(
    "operation",
    None,
    "Operation: read, write, create, delete, alter, describe, describe-configs, alter-configs or all",
)
.required();
const HOST: Arg = option("host", None, "IP address of the client [default: any]");
const DENY: Arg = flag("deny", None, "Deny the operation, whatever other rules and grants allow");
const ID: Arg = positional("id", "Id of the rule, as `rules list` shows it");

const OF_USER: Arg = option("of-user", None, "Stored user that the question is about");
const OF_ROLE: Arg = option("role", None, "Role that the question is about, instead of --of-user");
const SUBSCRIPTION: Arg = option(
    "subscription",
    Some('s'),
    "Subscription with which a Pulsar or RocketMQ consumer reads the topic",
);

const SUBJECT: &[(&str, &str)] = &[(OF_USER.name, "user"), (OF_ROLE.name, "role")];
const QUESTION: &[(&str, &str)] = &[
    (OF_USER.name, "user"),
    (OF_ROLE.name, "role"),
    (RESOURCE.name, "resource"),
    (NAME.name, "name"),
    (OPERATION.name, "operation"),
    (SUBSCRIPTION.name, "subscription"),
    (HOST.name, "host"),
];

fn rule(values: &Values) -> Result<Option<Value>> {
    let resource = values.get(RESOURCE.name)?;
    let literal = values.find(RULE_NAME.name).or((resource == "namespace").then_some("*"));
    let prefix = values.find(PREFIX.name);
    ensure!(literal.is_some() != prefix.is_some(), "give either --name or --prefix");
    Ok(Some(json!({
        "principal": values.get(PRINCIPAL.name)?,
        "host": values.find(HOST.name),
        "resource": resource,
        "name": literal.or(prefix),
        "match": if prefix.is_some() { "prefix" } else { "literal" },
        "operation": values.get(OPERATION.name)?,
        "effect": if values.find(DENY.name).is_some() { "deny" } else { "allow" },
    })))
}

pub(super) const RULE_VERBS: &[Verb] = &[
    get(
        "list",
        "/namespaces/{namespace}/rules",
        &[NAMESPACE, ONLY_PRINCIPAL],
        "list the rules of a namespace",
    )
    .query(&[(ONLY_PRINCIPAL.name, "principal")]),
    post(
        "add",
        "/namespaces/{namespace}/rules",
        &[NAMESPACE, PRINCIPAL, OPERATION, RESOURCE, RULE_NAME, PREFIX, HOST, DENY],
        "add a rule",
    )
    .body(rule),
    delete("remove", "/namespaces/{namespace}/rules/{id}", &[NAMESPACE, ID], "remove a rule"),
];

pub(super) const VERBS: &[Verb] = &[
    get("show", "/access", &[OF_USER, OF_ROLE], "list the grants and rules that apply to a user or a role")
        .query(SUBJECT),
    get(
        "check",
        "/namespaces/{namespace}/access",
        &[NAMESPACE, OF_USER, OF_ROLE, OPERATION, RESOURCE, NAME, SUBSCRIPTION, HOST],
        "show whether a user or a role may perform an operation, and why",
    )
    .query(QUESTION),
    get(
        "refusals",
        "/refusals",
        &[OF_USER, OF_ROLE],
        "list the requests that the brokers have refused lately, with the reasons",
    )
    .query(SUBJECT),
];
