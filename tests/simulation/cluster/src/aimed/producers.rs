//! Sends messages that a broker could take for old ones, for duplicates, or for its own. Every receipt must hold.

use std::time::Duration;

use futures::future::join;
use serde_json::json;

use super::{owner_of, send, set_policy, unload};
use crate::clients::amqp::numbers::Queues;
use crate::clients::amqp::options::Queue;
use crate::clients::amqp::route::AmqpRoute;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::pulsar::route::PulsarRoute;
use crate::clients::route::{Sender, expect_all, repeat};
use crate::clients::{ClientSettings, Context};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{now, sleep, sleep_until};

/// A queue's TTL counts from the arrival, also for entries that are read back from the bookies.
pub(super) async fn send_with_slow_clock(context: &Context, dice: &Dice) -> usize {
    let name = "expiring";
    let topic = format!("{DEFAULT_NAMESPACE}/{name}");
    Queue { context, dice, namespace: DEFAULT_NAMESPACE, name }
        .declare(true, &json!({ "x-message-ttl": 600_000 }))
        .await;
    context.cluster.clients.set_clock_skew(-3_600_000);
    send(&PulsarRoute { context, topic: format!("persistent://{topic}") }, dice, 0..8).await;
    unload(context, &topic).await;
    let route = AmqpRoute { context, namespace: DEFAULT_NAMESPACE, name: name.into() };
    expect_all(&route, dice, "a queue whose producer has a slow clock", 0..8).await
}

pub(super) async fn reuse_ids(context: &Context, dice: &Dice) -> usize {
    set_policy(context, "deduplication", json!(true)).await;
    let mut checked = 0;
    for (number, library) in ["Pulsar-CPP-v3.7.0", "pulsar-rs-v6.3.0"].into_iter().enumerate() {
        let reader = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, number);
        reader.set_up().await;
        let route = PulsarRoute { context, topic: format!("persistent://{}", reader.stored_name()) };
        for number in 0..6 {
            repeat(dice, || route.send_with_first_id(library, number)).await;
            sleep(dice.millis(0..=1_000)).await;
            if dice.percent(30) {
                unload(context, &reader.stored_name()).await;
            }
        }
        checked += expect_all(&reader, dice, &format!("a topic with a producer of {library}"), 0..6).await;
    }
    checked
}

/// A queue's owner crashes when it has stored entries without reporting them. The publisher's broker resends those.
pub(super) async fn crash_before_receipts(context: &Context, dice: &Dice) -> usize {
    let name = "unconfirmed";
    Queues { context, namespace: DEFAULT_NAMESPACE, dice }.declare(name, 0..1).await;
    let owner = owner_of(context, name);
    let of_survivor = context.with(ClientSettings { user: None, broker: Some(1 - owner) });
    let queues = Queues { context: &of_survivor, namespace: DEFAULT_NAMESPACE, dice };
    let kill = Fault::Kill { nodes: vec![Node::Broker(owner)], downtime: dice.millis(0..=5_000) };
    let crash = async { context.cluster.inject(&kill).await.expect("no storage is lost") };
    let mut confirmed =
        queues.publish_during(name, 1..201, crash).await.expect("a publisher must outlast its queue's owner");
    confirmed.sort_unstable();
    assert_eq!(confirmed, Vec::from_iter(1..201), "the next owner must confirm each publish");

    sleep(context.plan.cluster.lease + Duration::from_secs(30)).await;
    let stored = queues.drain(&[name]).await;
    assert_eq!(stored, Vec::from_iter(0..201), "each publish must be stored once and in order");
    stored.len()
}

/// A broker wakes up with a message in its socket, after another one has taken its topic over.
pub(super) async fn send_to_former_owner(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    let mut sender = Sender::new(&route, dice);
    sender.send(0).await;
    let owner = owner_of(context, &route.stored_name());
    let duration = context.plan.cluster.lease + Duration::from_secs(10);
    let last_moment = now() + duration - dice.millis(10..=500);
    let clients = async {
        let other = context.with(ClientSettings { user: None, broker: Some(1 - owner) });
        sleep(context.plan.cluster.lease + Duration::from_secs(2)).await;
        send(&route.for_clients_of(&other), dice, 1..2).await;
        sleep_until(last_moment).await;
        sender.send(2).await;
    };
    _ = join(context.cluster.inject(&Fault::Pause { node: Node::Broker(owner), duration }), clients).await;
    expect_all(&route, dice, "a topic that has moved", 0..3).await
}
