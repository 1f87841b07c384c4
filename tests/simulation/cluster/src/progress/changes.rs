//! Changes a policy and a binding during a fault, and checks that no broker acts on the old state after the confirmation.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use crate::clients::Context;
use crate::clients::amqp::route::AmqpRoute;
use crate::clients::pulsar::route::PulsarRoute;
use crate::clients::route::{Route, SUBSCRIPTION, Sender, receive};
use crate::dice::Dice;
use crate::world::{now, sleep_until};

const EXPIRING_NAMESPACE: &str = "public/expiring";
const TTL: Duration = Duration::from_secs(5);
/// The number of topics with a TTL, and of publishers. Some of them are almost certainly at the faulty broker.
const CLIENTS: u64 = 5;

/// The times of a run. The change follows the start of the fault closely.
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    pub(super) change_at: Duration,
    pub(super) last_message_at: Duration,
    pub(super) read_at: Duration,
}

pub(super) async fn set_up(context: &Context) {
    context.demand("PUT", &format!("namespaces/{EXPIRING_NAMESPACE}"), &Value::Null).await;
    context.demand("POST", &ttl_path(), &json!(TTL.as_secs())).await;
    for number in 0..CLIENTS {
        let topic = format!("persistent/{EXPIRING_NAMESPACE}/t{number}");
        context.demand("PUT", &topic, &Value::Null).await;
        context.demand("PUT", &format!("{topic}/subscription/{SUBSCRIPTION}"), &Value::Null).await;
    }
    late_queue(context).declare().await;
}

fn ttl_path() -> String {
    format!("namespaces/{EXPIRING_NAMESPACE}/messageTTL")
}

fn late_queue(context: &Context) -> AmqpRoute<'_> {
    AmqpRoute { context, namespace: super::NAMESPACE, name: "late".into() }
}

/// Requires every message that had not expired when the removal of the TTL was confirmed.
pub(super) async fn remove_ttl(context: &Context, dice: &Dice, schedule: Schedule) {
    let route =
        |number| PulsarRoute { context, topic: format!("persistent://{EXPIRING_NAMESPACE}/t{number}") };
    let routes = Vec::from_iter((0..CLIENTS).map(route));
    let senders =
        routes.iter().map(|route| Sender::new(route, dice).send_until(schedule.last_message_at, 0..));
    let remove = async {
        sleep_until(schedule.change_at).await;
        context.demand("DELETE", &ttl_path(), &Value::Null).await;
        now()
    };
    let (sent, confirmed_at) = join(join_all(Vec::from_iter(senders)), remove).await;
    sleep_until(schedule.read_at).await;
    for (route, sent) in routes.iter().zip(sent) {
        // The times of messages are rounded to milliseconds.
        let missing = missing(route, dice, &sent, confirmed_at - TTL + Duration::from_millis(2)).await;
        assert!(
            missing.is_empty(),
            "a TTL whose removal was confirmed at {confirmed_at:?} must delete nothing, but {} has lost {missing:?}",
            route.topic
        );
    }
}

/// Requires every message that was published after the binding of a queue was confirmed.
pub(super) async fn bind_queue(context: &Context, dice: &Dice, schedule: Schedule) {
    let route = late_queue(context);
    let publish = |first| {
        Sender::new(&route, dice).send_until(schedule.last_message_at, (first..).step_by(CLIENTS as usize))
    };
    let bind = async {
        sleep_until(schedule.change_at).await;
        route.bind().await;
        now()
    };
    let (sent, confirmed_at) = join(join_all(Vec::from_iter((0..CLIENTS).map(publish))), bind).await;
    sleep_until(schedule.read_at).await;
    let missing = missing(&route, dice, &sent.concat(), confirmed_at).await;
    assert!(
        missing.is_empty(),
        "a queue that was bound at {confirmed_at:?} must get all later messages, but lacks {missing:?}"
    );
}

/// Returns the messages that were sent after `since`, and that a consumer does not receive.
async fn missing(route: &impl Route, dice: &Dice, sent: &[(Duration, u64)], since: Duration) -> Vec<u64> {
    let wanted = BTreeSet::from_iter(sent.iter().filter(|(at, _)| *at > since).map(|(_, number)| *number));
    wanted.difference(&receive(route, dice, &wanted).await).copied().collect()
}
