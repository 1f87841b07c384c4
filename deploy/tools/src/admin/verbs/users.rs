//! Defines the commands of `admin users`. Secrets come from files, because other users of a machine can read a command line.

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, positional, post, put};
use crate::text_file;

const NAME: Arg = positional("name", "Name of the user");
const KEY: Arg = positional("key", "Name of the access key");
const HOME: Arg = option(
    "home",
    None,
    "Namespace that the user's Kafka, AMQP and RocketMQ clients use [default: public/default]",
);
const ROLE: Arg =
    option("role", None, "Role that grants and rules name [default: one that is named like the user]");
const PASSWORD: Arg = option("new-password-file", None, "File whose first line is the user's password");
const SECRET: Arg = option("secret-file", None, "File whose first line is the key's secret").required();
const ADMINISTRATOR: Arg =
    flag("administrator", None, "Let the user administer the tenant of its home namespace");
const ORDINARY: Arg =
    flag("no-administrator", None, "Remove the tag that lets the user administer its tenant");

fn first_line(values: &Values, argument: Arg) -> Result<Option<String>> {
    let Some(path) = values.find(argument.name) else { return Ok(None) };
    text_file::password(path)
        .map(Some)
        .map_err(|error| anyhow!("cannot read --{} {path}: {error}", argument.name))
}

fn new_user(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({
        "home": values.find(HOME.name).unwrap_or("public/default"),
        "role": values.find(ROLE.name),
        "password": first_line(values, PASSWORD)?,
        "administrator": values.find(ADMINISTRATOR.name).is_some(),
    })))
}

fn changes(values: &Values) -> Result<Option<Value>> {
    let given = |argument: Arg| values.find(argument.name).is_some();
    ensure!([ROLE, PASSWORD, ADMINISTRATOR, ORDINARY].into_iter().any(given), "name something to change");
    ensure!(
        !(given(ADMINISTRATOR) && given(ORDINARY)),
        "--administrator and --no-administrator exclude each other"
    );
    Ok(Some(json!({
        "role": values.find(ROLE.name),
        "password": first_line(values, PASSWORD)?,
        "administrator": (given(ADMINISTRATOR) || given(ORDINARY)).then(|| given(ADMINISTRATOR)),
    })))
}

fn secret(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({ "secret": first_line(values, SECRET)? })))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/users", &[], "list the users of the tenants that you administer"),
    get("get", "/users/{name}", &[NAME], "show a user, without its secrets"),
    put("create", "/users/{name}", &[NAME, HOME, ROLE, PASSWORD, ADMINISTRATOR], "create a user")
        .body(new_user),
    post(
        "update",
        "/users/{name}",
        &[NAME, ROLE, PASSWORD, ADMINISTRATOR, ORDINARY],
        "change a user, which disconnects its clients",
    )
    .body(changes),
    delete(
        "delete",
        "/users/{name}",
        &[NAME],
        "delete a user; a role loses its permissions with its last user",
    ),
    put(
        "set-access-key",
        "/users/{name}/access-keys/{key}",
        &[NAME, KEY, SECRET],
        "add an access key for RocketMQ's clients, or replace its secret",
    )
    .body(secret),
    delete("remove-access-key", "/users/{name}/access-keys/{key}", &[NAME, KEY], "remove an access key"),
];
