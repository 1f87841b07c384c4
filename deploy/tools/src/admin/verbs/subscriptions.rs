//! Defines the subscription commands of `admin topics`.

use anyhow::Result;
use serde_json::{Value, json};

use super::TOPIC;
use crate::admin::convert::{full_message_id, message_id};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();

fn position(values: &Values) -> Result<Option<Value>> {
    values.find("messageId").map(message_id).transpose()
}

fn positions(values: &Values) -> Result<Option<Value>> {
    let ids: Vec<Value> = values.all("messageId").into_iter().map(full_message_id).collect::<Result<_>>()?;
    Ok(Some(json!({"type": "messageId", "messageIds": ids})))
}

pub(super) const VERBS: &[Verb] = &[
    get("subscriptions", "/{topic}/subscriptions", &[TOPIC], "List the subscriptions of a topic"),
    put(
        "create-subscription",
        "/{topic}/subscription/{subscription}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("messageId", Some('m'), "Initial position: ledger:entry, earliest or latest (default)"),
        ],
        "Create a subscription",
    )
    .body(position),
    post(
        "set-replicated-subscription-status",
        "/{topic}/subscription/{subscription}/replicatedSubscriptionStatus",
        &[
            TOPIC,
            SUBSCRIPTION,
            flag("enable", Some('e'), "Replicate the position; without this flag, it stays local"),
        ],
        "Set whether a subscription's position follows it to the other clusters",
    )
    .body(|values| Ok(Some(values.find("enable").is_some().into()))),
    delete(
        "unsubscribe",
        "/{topic}/subscription/{subscription}",
        &[
            TOPIC,
            SUBSCRIPTION,
            flag("force", Some('f'), "Delete the subscription even if consumers are connected"),
        ],
        "Delete a subscription",
    )
    .query(&[("force", "force")]),
    post(
        "clear-backlog",
        "/{topic}/subscription/{subscription}/skip_all",
        &[TOPIC, SUBSCRIPTION],
        "Skip the whole backlog of a subscription",
    ),
    post(
        "skip",
        "/{topic}/subscription/{subscription}/skip/{count}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("count", Some('n'), "Number of entries to skip; a batch is one entry").required(),
        ],
        "Skip the next messages of a subscription",
    ),
    post(
        "skip-by-id",
        "/{topic:of-ids}/subscription/{subscription}/skipByMessageIds",
        &[
            TOPIC,
            SUBSCRIPTION,
            option(
                "messageId",
                Some('m'),
                "Message id from `client browse`; may be repeated or comma-separated",
            )
            .required()
            .many(),
        ],
        "Skip individual messages, for example to cancel delayed messages",
    )
    .body(positions),
    post(
        "reset-cursor",
        "/{topic}/subscription/{subscription}/resetcursor/{time:ago}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("time", Some('t'), "Move to this publish time, given as a duration before now, e.g. 2h")
                .duration(),
            option(
                "messageId",
                Some('m'),
                "Move to this message: an id from `client browse`, earliest or latest",
            ),
            option(
                "now",
                None,
                "Reference time for --time, in milliseconds since the Unix epoch [default: the current time]",
            ),
        ],
        "Move a subscription's cursor to a time or a message",
    )
    .or("messageId", "/{topic:of-ids}/subscription/{subscription}/resetcursor")
    .body(|values| values.find("messageId").map(full_message_id).transpose()),
    post(
        "expire-messages",
        "/{topic}/subscription/{subscription}/expireMessages/{expireTime:seconds}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("expireTime", Some('t'), "Expire messages that are older than this, e.g. 1h")
                .duration()
                .required(),
        ],
        "Skip the messages of a subscription that are older than a given age",
    ),
    get(
        "peek-messages",
        "/{topic}/subscription/{subscription}/position/{position}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("position", Some('n'), "Position of the message in the backlog, starting at 1").required(),
        ],
        "Print the stored bytes of one message in a subscription's backlog",
    ),
];
