//! Leaves topics without clients for longer than the policies for inactive topics and subscriptions allow.

use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use crate::clients::Context;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::pulsar::route::PulsarRoute;
use crate::clients::route::{Route, SUBSCRIPTION, Sender, back_off, expect_all};
use crate::dice::Dice;
use crate::world::{sleep, within};

const INACTIVE_SECONDS: u64 = 20;
/// The time without clients. It covers the shortest expiry of a subscription, and two checks.
const IDLE_TIME: Duration = Duration::from_secs(200);

pub(super) async fn set_up(context: &Context, dice: &Dice) {
    let mode =
        dice.weighted(&[(3, "delete_when_subscriptions_caught_up"), (1, "delete_when_no_subscriptions")]);
    let policy = json!({
        "inactiveTopicDeleteMode": mode,
        "maxInactiveDurationSeconds": INACTIVE_SECONDS,
        "deleteWhileInactive": true,
    });
    context.demand("POST", &format!("namespaces/{DEFAULT_NAMESPACE}/inactiveTopicPolicies"), &policy).await;
}

async fn send(route: &impl Route, dice: &Dice, numbers: std::ops::Range<u64>) {
    let mut sender = Sender::new(route, dice);
    for number in numbers {
        sender.send(number).await;
    }
}

/// Waits for [`IDLE_TIME`], and unloads the topic early in it in `percent` of 100 runs.
async fn idle(context: &Context, dice: &Dice, path: &str, percent: u64) {
    let unload = async {
        if dice.percent(percent) {
            sleep(dice.millis(0..=15_000)).await;
            context.demand("PUT", &format!("{path}/unload"), &Value::Null).await;
        }
    };
    join(unload, sleep(IDLE_TIME)).await;
}

/// An inactive topic keeps the messages that its reader has not received, in every protocol.
pub(super) async fn keep_backlogs(context: &Context, dice: &Dice) -> usize {
    let checks = Protocol::ALL.map(|protocol| async move {
        let route = AnyRoute::new(context, protocol, DEFAULT_NAMESPACE, 0);
        route.set_up().await;
        send(&route, dice, 0..4).await;
        idle(context, dice, &route.path(), 50).await;
        expect_all(&route, dice, &format!("the inactive {}", route.name), 0..4).await
    });
    join_all(checks).await.into_iter().sum()
}

/// A subscription that has caught up gets the next messages of a partition that was inactive.
pub(super) async fn keep_subscription_of_partition(context: &Context, dice: &Dice) -> usize {
    let path = format!("persistent/{DEFAULT_NAMESPACE}/caught-up");
    context.demand("PUT", &format!("{path}/partitions"), &json!(2)).await;
    context.demand("PUT", &format!("{path}/subscription/{SUBSCRIPTION}"), &Value::Null).await;
    let route = |number| PulsarRoute {
        context,
        topic: format!("persistent://{DEFAULT_NAMESPACE}/caught-up-partition-{number}"),
    };
    // The backlog of the other partition keeps the whole topic.
    send(&route(1), dice, 0..1).await;
    let route = route(0);
    send(&route, dice, 0..2).await;
    expect_all(&route, dice, &route.topic, 0..2).await;
    idle(context, dice, &format!("{path}-partition-0"), 50).await;
    send(&route, dice, 2..4).await;
    expect_all(&route, dice, &route.topic, 2..4).await
}

/// A share group does not expire while it has a member, even if that member fetches nothing from a partition that moves.
pub(super) async fn keep_busy_share_group(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Share, DEFAULT_NAMESPACE, 1);
    route.set_up().await;
    send(&route, dice, 0..4).await;
    let path = route.path();
    context
        .demand("POST", &format!("{path}/subscriptionExpirationTime?subscriptionExpirationTime=1"), &json!(1))
        .await;
    let stay = async {
        loop {
            let Err(retry) = route.share_member().stay_busy().await;
            back_off(retry, dice).await;
        }
    };
    join(within::<()>(IDLE_TIME, stay), idle(context, dice, &path, 80)).await;
    expect_all(&route, dice, "a share group with a busy member", 0..4).await
}

/// The policy does delete a topic that nobody uses.
pub(super) async fn delete_abandoned_topic(context: &Context) {
    let namespace = format!("persistent/{DEFAULT_NAMESPACE}");
    context.demand("PUT", &format!("{namespace}/abandoned"), &Value::Null).await;
    sleep(IDLE_TIME).await;
    let topics = context.demand("GET", &namespace, &Value::Null).await;
    assert!(
        !topics.to_string().contains("abandoned"),
        "an inactive topic must be deleted, but there are {topics}"
    );
}
