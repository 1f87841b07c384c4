//! Changes topics at the same time as their subscriptions.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use crate::clients::protocols::{AnyRoute, Protocol};
use crate::clients::pulsar::plain::ConnectedConsumer;
use crate::clients::pulsar::route::PulsarRoute;
use crate::clients::route::{SUBSCRIPTION, Sender, expect_all, receive, repeat};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::sleep;

const NAMESPACE: &str = "public/changing";
const GROWING_TOPICS: usize = 8;
const PARTITIONS: usize = 3;
/// The time in which even the slowest packet arrives.
const ARRIVAL_TIME: Duration = Duration::from_millis(2_500);

pub(super) async fn set_up(context: &Context) {
    context.demand("PUT", &format!("namespaces/{NAMESPACE}"), &Value::Null).await;
}

/// A subscription that is created while its topic grows gets the later messages of every partition.
pub(super) async fn grow(context: &Context, dice: &Dice) -> usize {
    let checks = (0..GROWING_TOPICS).map(|number| async move {
        let name = format!("{NAMESPACE}/growing-{number}");
        let partitions = format!("persistent/{name}/partitions");
        context.demand("PUT", &partitions, &json!(1)).await;
        // The growth takes a few round trips longer if it has a subscription to copy.
        context.demand("PUT", &format!("persistent/{name}/subscription/earlier"), &Value::Null).await;
        let request = async |method, path: String, body| {
            sleep(context.plan.cluster.latency * dice.between(0..=20) as u32).await;
            context.demand(method, &path, &body).await
        };
        let subscription = format!("persistent/{name}/subscription/{SUBSCRIPTION}");
        join(request("POST", partitions, json!(PARTITIONS)), request("PUT", subscription, Value::Null)).await;
        let route =
            PulsarRoute { context, topic: format!("persistent://{name}-partition-{}", PARTITIONS - 1) };
        Sender::new(&route, dice).send(0).await;
        expect_all(&route, dice, &route.topic, 0..1).await
    });
    join_all(Vec::from_iter(checks)).await.into_iter().sum()
}

/// A planned move keeps the acknowledgements that the broker has received, even if its bookies do not respond.
pub(super) async fn move_with_slow_bookies(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Pulsar, NAMESPACE, 0);
    route.set_up().await;
    let mut sender = Sender::new(&route, dice);
    for number in 0..3 {
        sender.send(number).await;
    }
    let topic = format!("persistent://{NAMESPACE}/{}", route.name);
    let connect = || async {
        let mut consumer = ConnectedConsumer::open(context, &topic, SUBSCRIPTION).await?;
        let ids = [consumer.receive().await?, consumer.receive().await?, consumer.receive().await?];
        Ok::<_, Retry>((consumer, ids))
    };
    let (mut consumer, [first, second, third]) = repeat(dice, connect).await;
    consumer.acknowledge(vec![first], ARRIVAL_TIME).await;
    let duration = dice.millis(10_000..=20_000);
    let pause = |bookie| Fault::Pause { node: Node::Bookie(bookie), duration };
    let pauses = Vec::from_iter((0..context.plan.cluster.bookies).map(pause));
    let acknowledge_and_move = async {
        // The write of the second acknowledgement is still waiting when the third one arrives.
        consumer.acknowledge(vec![second], ARRIVAL_TIME).await;
        consumer.acknowledge(vec![third], ARRIVAL_TIME).await;
        context.demand("PUT", &format!("{}/unload", route.path()), &Value::Null).await;
    };
    join(join_all(pauses.iter().map(|pause| context.cluster.inject(pause))), acknowledge_and_move).await;
    sender.send(3).await;
    let wanted = BTreeSet::from([3]);
    assert_eq!(receive(&route, dice, &wanted).await, wanted, "a move must keep the acknowledgements");
    4
}
