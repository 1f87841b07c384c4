//! Defines the dead-letter commands of `admin namespaces` and `admin topics`, which pulsar-admin does not
//! have.

use anyhow::Result;
use magnetar_broker_admin::browse::Id;
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post};

const MAX: Arg = option(
    "max-redeliver-count",
    Some('c'),
    "Number of redeliveries after which a message is moved to the dead-letter topic",
)
.required();
const TARGET: Arg =
    option("dead-letter-topic", Some('d'), "Dead-letter topic [default: {topic}-{subscription}-DLQ]");
const OPTIONAL_SUBSCRIPTION: Arg =
    option("subscription", Some('s'), "Use the policy of this subscription instead of the whole topic's");
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();

const NAMESPACE_PATH: &str = "/namespaces/{namespace}/deadLetterPolicy";
const TOPIC_PATH: &str = "/{topic}/deadLetterPolicy";
const SUBSCRIPTION_PATH: &str = "/{topic}/subscription/{subscription}/deadLetterPolicy";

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

const SET: &str = "Make the broker move messages that are redelivered too often to a dead-letter topic";
const SHOW: &str = "Show the redelivery limit and the dead-letter topic";
const REMOVE: &str =
    "Remove the dead-letter policy at this level; without any policy, redeliveries are unlimited";

pub(super) const NAMESPACE_VERBS: &[Verb] = &[
    post("set-dead-letter-policy", NAMESPACE_PATH, &[NAMESPACE, MAX, TARGET], SET).body(policy),
    get("get-dead-letter-policy", NAMESPACE_PATH, &[NAMESPACE], SHOW),
    delete("remove-dead-letter-policy", NAMESPACE_PATH, &[NAMESPACE], REMOVE),
];

pub(super) const TOPIC_VERBS: &[Verb] = &[
    post("set-dead-letter-policy", TOPIC_PATH, &[TOPIC, OPTIONAL_SUBSCRIPTION, MAX, TARGET], SET)
        .or("subscription", SUBSCRIPTION_PATH)
        .body(policy),
    get("get-dead-letter-policy", TOPIC_PATH, &[TOPIC, OPTIONAL_SUBSCRIPTION], SHOW)
        .or("subscription", SUBSCRIPTION_PATH),
    delete("remove-dead-letter-policy", TOPIC_PATH, &[TOPIC, OPTIONAL_SUBSCRIPTION], REMOVE)
        .or("subscription", SUBSCRIPTION_PATH),
    post(
        "replay-dead-letters",
        "/{topic}/subscription/{subscription}/replayDeadLetters",
        &[
            TOPIC,
            SUBSCRIPTION,
            option(
                "messageId",
                Some('m'),
                "Replay only the messages with these ids, as shown by `client browse`, comma-separated \
                 [default: the whole backlog]",
            )
            .many(),
        ],
        "Move the backlog of a dead-letter topic's subscription back to the original topics",
    )
    .body(chosen),
];
