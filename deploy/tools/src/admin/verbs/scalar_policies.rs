//! Derives the `set-…`, `get-…` and `remove-…` commands of the policies that are one value from the table of policies.

use std::sync::LazyLock;

use anyhow::{Context, Result};
use magnetar_broker_topic::policies::{Scalar, Unit, scalars};
use serde_json::{Value, json};

use super::policies::{APPLIED, REMOVE_FROM_TOPIC_HELP, REMOVE_HELP};
use super::{NAMESPACE, TOPIC};
use crate::admin::convert::{bytes, number, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post};

// The commands are built once and last as long as the process, so their texts are leaked.
pub(super) static OF_NAMESPACES: LazyLock<Vec<Verb>> = LazyLock::new(|| {
    let mut verbs = Vec::new();
    for (policy, scalar) in scalars().filter(|(policy, _)| !policy.namespace_path.is_empty()) {
        let path = format!("/namespaces/{{namespace}}/{}", policy.namespace_path).leak();
        verbs.extend([
            set(scalar, path, NAMESPACE),
            show(scalar, path, &[NAMESPACE]),
            delete(format!("remove-{}", scalar.name).leak(), path, &[NAMESPACE], REMOVE_HELP),
        ]);
    }
    verbs
});

pub(super) static OF_TOPICS: LazyLock<Vec<Verb>> = LazyLock::new(|| {
    let mut verbs = Vec::new();
    for (policy, scalar) in scalars().filter(|(policy, _)| !policy.topic_path.is_empty()) {
        let path = format!("/{{topic}}/{}", policy.topic_path).leak();
        verbs.extend([
            set(scalar, path, TOPIC).expects_topic(),
            show(scalar, path, &[TOPIC, APPLIED]).query(&[("applied", "applied")]),
            delete(format!("remove-{}", scalar.name).leak(), path, &[TOPIC], REMOVE_FROM_TOPIC_HELP),
        ]);
    }
    verbs
});

fn show(scalar: &Scalar, path: &'static str, args: &'static [Arg]) -> Verb {
    get(format!("get-{}", scalar.name).leak(), path, args, format!("show {}", scalar.about).leak())
}

fn set(scalar: &Scalar, path: &'static str, owner: Arg) -> Verb {
    let input = scalar.input;
    let value = option(input.option, input.short, input.help).required();
    let verb = |value: Arg| {
        let name = format!("set-{}", scalar.name).leak();
        post(name, path, vec![owner, value].leak(), format!("set {}", scalar.about).leak())
    };
    match scalar.unit {
        Unit::Limit => verb(value).body(|values| body(values, number)),
        Unit::Bytes => verb(value.size()).body(|values| body(values, bytes)),
        Unit::Seconds => verb(value.duration()).body(|values| body(values, seconds)),
        Unit::Switch => verb(flag(input.option, input.short, input.help))
            .body(|values| Ok(Some(json!(given_value(values).is_some())))),
    }
}

/// Returns the value of the command's only option.
fn given_value(values: &Values) -> Option<&str> {
    scalars().find_map(|(_, scalar)| values.find(scalar.input.option))
}

fn body<T: Into<Value>>(values: &Values, parse: fn(&str) -> Result<T>) -> Result<Option<Value>> {
    Ok(Some(parse(given_value(values).context("the policy's value is missing")?)?.into()))
}
