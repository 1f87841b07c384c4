//! Confirms a change through one broker while the other one cannot learn of it. The old state must remove no message.

use std::time::Duration;

use futures::future::{join, join3};
use serde_json::{Value, json};

use super::{owner_of, send, set_policy, unload};
use crate::clients::amqp::route::AmqpRoute;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{SUBSCRIPTION, Sender, expect_all};
use crate::clients::{ClientSettings, Context};
use crate::dice::Dice;
use crate::plan::{EVICTION, Fault, Node};
use crate::world::sleep;

/// The time without news. It outlasts the shortest retention and the shortest expiry, which are one minute.
const BLIND_TIME: Duration = Duration::from_secs(120);

/// Runs `change` with the clients of the other broker. The blind one cannot announce its fault, so it keeps its topics.
async fn while_blind(context: &Context, broker: usize, change: impl AsyncFnOnce(&Context)) {
    let node = Node::Broker(broker);
    let silence = Fault::SilenceWatches { node, duration: BLIND_TIME };
    let stall = Fault::StallWrites { node, applies_late: true, duration: BLIND_TIME };
    let other = context.with(ClientSettings { user: None, broker: Some(1 - broker) });
    _ = join3(context.cluster.inject(&silence), context.cluster.inject(&stall), change(&other)).await;
    sleep(Duration::from_secs(30)).await;
}

fn retention(minutes: i64) -> Value {
    json!({ "retentionTimeInMinutes": minutes, "retentionSizeInMB": -1 })
}

/// Stores a backlog under a policy, and then replaces the policy.
async fn replace(
    context: &Context,
    dice: &Dice,
    protocol: Protocol,
    policy: &str,
    values: [Value; 2],
) -> usize {
    let [old, new] = values;
    set_policy(context, policy, old).await;
    let route = AnyRoute::new(context, protocol, DEFAULT_NAMESPACE, 0);
    route.create().await;
    route.add_reader().await;
    send(&route, dice, 0..8).await;
    let owner = owner_of(context, &route.stored_name());
    while_blind(context, owner, async |other| set_policy(other, policy, new).await).await;
    expect_all(&route, dice, &format!("a topic whose {policy} was replaced"), 0..8).await
}

pub(super) async fn remove_ttl(context: &Context, dice: &Dice) -> usize {
    let protocol = dice.pick(&[Protocol::Pulsar, Protocol::Amqp, Protocol::RocketMq]);
    replace(context, dice, protocol, "messageTTL", [json!(dice.between(30..=60)), Value::Null]).await
}

pub(super) async fn remove_expiry(context: &Context, dice: &Dice) -> usize {
    replace(context, dice, Protocol::Pulsar, "subscriptionExpirationTime", [json!(1), Value::Null]).await
}

pub(super) async fn raise_retention_of_group(context: &Context, dice: &Dice) -> usize {
    replace(context, dice, Protocol::Kafka, "retention", [retention(1), retention(-1)]).await
}

pub(super) async fn raise_retention(context: &Context, dice: &Dice) -> usize {
    set_policy(context, "retention", retention(1)).await;
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    let subscription = format!("{}/subscription/{SUBSCRIPTION}", route.path());
    send(&route, dice, 0..4).await;
    context.demand("POST", &format!("{subscription}/skip_all"), &Value::Null).await;
    unload(context, &route.stored_name()).await;
    send(&route, dice, 4..8).await;
    let owner = owner_of(context, &route.stored_name());
    while_blind(context, owner, async |other| set_policy(other, "retention", retention(-1)).await).await;
    context.demand("POST", &format!("{subscription}/resetcursor/1"), &Value::Null).await;
    expect_all(&route, dice, "a topic whose retention was raised", 0..8).await
}

pub(super) async fn remove_quota(context: &Context, dice: &Dice) -> usize {
    let policy = "backlogQuota?backlogQuotaType=destination_storage";
    set_policy(context, policy, json!({ "limitSize": 1_000, "policy": EVICTION })).await;
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    let mut sender = Sender::new(&route, dice);
    sender.send(0).await;
    let change = async |other: &Context| {
        set_policy(other, policy, Value::Null).await;
        for number in 1..50 {
            sender.send(number).await;
        }
    };
    while_blind(context, owner_of(context, &route.stored_name()), change).await;
    expect_all(&route, dice, "a topic whose quota was removed", 0..50).await
}

pub(super) async fn add_binding(context: &Context, dice: &Dice) -> usize {
    let route = |context| AmqpRoute { context, namespace: DEFAULT_NAMESPACE, name: "bound-late".into() };
    route(context).declare().await;
    let blind = 1 - owner_of(context, "bound-late");
    let of_blind = context.with(ClientSettings { user: None, broker: Some(blind) });
    let route_of_blind = route(&of_blind);
    let mut sender = Sender::new(&route_of_blind, dice);
    sender.send(0).await;
    // A broker also sends its changes of the records directly to the others.
    let from = vec![Node::Broker(1 - blind)];
    let partition =
        Fault::Partition { node: Node::Broker(blind), from, one_way: false, duration: BLIND_TIME / 2 };
    let change = async |other: &Context| {
        let bind_and_send = async {
            AmqpRoute { context: other, namespace: DEFAULT_NAMESPACE, name: "bound-late".into() }
                .bind()
                .await;
            sender.send(1).await;
        };
        _ = join(context.cluster.inject(&partition), bind_and_send).await;
    };
    while_blind(context, blind, change).await;
    expect_all(&route(context), dice, "a queue that was bound", [1]).await
}
