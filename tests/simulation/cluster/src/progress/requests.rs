//! Sends requests that need the metadata store or the object store to a topic, as operators and new applications do during an outage.

use std::time::Duration;

use serde_json::{Value, json};

use crate::clients::Context;
use crate::clients::pulsar::plain::{ConnectedConsumer, try_to_subscribe};
use crate::dice::Dice;
use crate::world::{now, sleep, within};

/// The subscription that the requests change. No checked consumer uses it.
const SPARE: &str = "spare";
const CONNECTED_CONSUMERS: usize = 3;
/// The time after which the next request follows an unanswered one.
const REQUEST_TIME: Duration = Duration::from_secs(3);

pub(super) async fn set_up(context: &Context, topic: &str) {
    context.demand("PUT", &format!("persistent/{topic}/subscription/{SPARE}"), &Value::Null).await;
}

/// The responses are ignored. The caller checks that the topic's other clients are served meanwhile.
pub(super) async fn send_until(context: &Context, dice: &Dice, topic: &str, end: Duration) {
    let url = format!("persistent://{topic}");
    let spare = format!("subscription/{SPARE}");
    let requests = [
        ("PUT", spare.clone(), Value::Null),
        ("DELETE", spare.clone(), Value::Null),
        ("POST", format!("{spare}/skip_all"), Value::Null),
        ("POST", format!("{spare}/resetcursor/0"), Value::Null),
        ("PUT", format!("{spare}/properties"), json!({ "owner": "billing" })),
        ("PUT", "properties".to_owned(), json!({ "owner": "billing" })),
        ("PUT", "compaction".to_owned(), Value::Null),
        ("GET", format!("{spare}/position/1"), Value::Null),
        ("GET", "examinemessage?initialPosition=earliest&messagePosition=1".to_owned(), Value::Null),
        ("GET", "messageid/1".to_owned(), Value::Null),
        ("GET", "stats".to_owned(), Value::Null),
    ];
    let mut consumers = Vec::new();
    for number in 0..CONNECTED_CONSUMERS {
        let name = format!("connected-{number}");
        let open = within(REQUEST_TIME, ConnectedConsumer::open(context, &url, &name)).await;
        consumers.extend(open.and_then(Result::ok));
    }
    for number in 0.. {
        if now() >= end {
            return;
        }
        if let Some(consumer) = consumers.pop_if(|_| dice.percent(20)) {
            within(REQUEST_TIME, consumer.change_subscription(dice.percent(50))).await;
        } else if dice.percent(30) {
            let name = format!("new-{number}");
            within(REQUEST_TIME, try_to_subscribe(context, &url, &name)).await;
        } else {
            let (method, path, body) = &requests[dice.index(requests.len())];
            within(REQUEST_TIME, context.attempt(method, &format!("persistent/{topic}/{path}"), body)).await;
        }
        sleep(dice.millis(0..=1_000)).await;
    }
}
