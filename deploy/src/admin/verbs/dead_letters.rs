//! `admin namespaces …` and `admin topics …` about dead letters: verbs of our own.

use anyhow::Result;
use magnetar_broker::browse::Id;
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post};

const MAX: Arg =
    option("max-redeliver-count", Some('c'), "How often a message is delivered again before it is put aside")
        .required();
const TARGET: Arg =
    option("dead-letter-topic", Some('d'), "Where it goes; default is {topic}-{subscription}-DLQ");
const ONE: Arg = option("subscription", Some('s'), "Only for this subscription");
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();

const OF_NAMESPACE: &str = "/namespaces/{namespace}/deadLetterPolicy";
const OF_TOPIC: &str = "/{topic}/deadLetterPolicy";
const OF_SUBSCRIPTION: &str = "/{topic}/subscription/{subscription}/deadLetterPolicy";

fn policy(values: &Values) -> Result<Option<Value>> {
    let mut policy = json!({ "maxRedeliverCount": values.count("max-redeliver-count")? });
    if let Some(target) = values.find("dead-letter-topic") {
        policy["deadLetterTopic"] = json!(target);
    }
    Ok(Some(policy))
}

fn chosen(values: &Values) -> Result<Option<Value>> {
    let message = |text: &str| Ok(json!({ "id": text.parse::<Id>().map_err(anyhow::Error::msg)? }));
    let messages = values.all("messageId").into_iter().map(message).collect::<Result<Vec<_>>>()?;
    Ok((!messages.is_empty()).then(|| json!({ "messages": messages })))
}

const SET: &str = "Let the broker put messages aside that are given back too often";
const SHOW: &str = "When messages are put aside, and where";
const REMOVE: &str = "Deliver messages as often as they are given back";

pub(super) const OF_NAMESPACES: &[Verb] = &[
    post("set-dead-letter-policy", OF_NAMESPACE, &[NAMESPACE, MAX, TARGET], SET).body(policy),
    get("get-dead-letter-policy", OF_NAMESPACE, &[NAMESPACE], SHOW),
    delete("remove-dead-letter-policy", OF_NAMESPACE, &[NAMESPACE], REMOVE),
];

pub(super) const OF_TOPICS: &[Verb] = &[
    post("set-dead-letter-policy", OF_TOPIC, &[TOPIC, ONE, MAX, TARGET], SET)
        .or("subscription", OF_SUBSCRIPTION)
        .body(policy),
    get("get-dead-letter-policy", OF_TOPIC, &[TOPIC, ONE], SHOW).or("subscription", OF_SUBSCRIPTION),
    delete("remove-dead-letter-policy", OF_TOPIC, &[TOPIC, ONE], REMOVE).or("subscription", OF_SUBSCRIPTION),
    post(
        "replay-dead-letters",
        "/{topic}/subscription/{subscription}/replayDeadLetters",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("messageId", Some('m'), "Only these, as `client browse` names them").many(),
        ],
        "Move what a subscription of a dead-letter topic holds back to where it came from",
    )
    .body(chosen),
];
