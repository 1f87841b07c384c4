//! Gives messages up in each way. Every one must reach its target, although the target is not ready for it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};

use super::{send, set_policy, unload};
use crate::clients::Context;
use crate::clients::amqp::options::Queue;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::pulsar::plain;
use crate::clients::route::{SERVICE_TIMEOUT, SUBSCRIPTION, back_off};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{sleep, within};

const MESSAGES: u64 = 6;
/// The time for which a target stays unready.
const OUTAGE: Duration = Duration::from_secs(40);

fn queues<'a>(context: &'a Context, dice: &'a Dice) -> [Queue<'a>; 2] {
    ["source", "target"].map(|name| Queue { context, dice, namespace: DEFAULT_NAMESPACE, name })
}

fn at_most_once() -> Value {
    json!({ "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "target" })
}

fn at_least_once() -> Value {
    let mut arguments = at_most_once();
    arguments["x-queue-type"] = "quorum".into();
    arguments["x-dead-letter-strategy"] = "at-least-once".into();
    arguments["x-overflow"] = "reject-publish".into();
    arguments
}

async fn publish(queue: Queue<'_>, numbers: Range<u64>) {
    let mut publisher = queue.publisher("");
    for number in numbers {
        publisher.send(number, "key", 1_000).await;
    }
}

async fn expire(source: Queue<'_>, mut arguments: Value) {
    arguments["x-message-ttl"] = source.dice.between(1..=2_000).into();
    source.declare(true, &arguments).await;
    publish(source, 0..MESSAGES).await;
    sleep(OUTAGE).await;
}

async fn expect_in(queue: Queue<'_>, numbers: Range<u64>) -> usize {
    let mut missing = BTreeSet::from_iter(numbers.clone());
    let consume = async {
        while !missing.is_empty() {
            let mut consumer = queue.consume(1, &json!({})).await;
            while !missing.is_empty()
                && let Ok(Some(delivered)) = consumer.next().await
            {
                missing.remove(&delivered.number);
                consumer.acknowledge(&delivered);
            }
        }
    };
    within(5 * SERVICE_TIMEOUT, consume).await;
    assert!(missing.is_empty(), "{} must get every message, but lacks {missing:?}", queue.name);
    numbers.count()
}

pub(super) async fn fail_target(context: &Context, dice: &Dice) -> usize {
    let [source, target] = queues(context, dice);
    target.declare(true, &json!({})).await;
    let limit = format!("persistent/{DEFAULT_NAMESPACE}/target/maxMessageSize");
    context.demand("POST", &limit, &json!(100)).await;
    expire(source, at_least_once()).await;
    context.demand("DELETE", &limit, &Value::Null).await;
    expect_in(target, 0..MESSAGES).await
}

pub(super) async fn fill_target(context: &Context, dice: &Dice) -> usize {
    let [source, target] = queues(context, dice);
    target.declare(true, &json!({ "x-max-length": MESSAGES / 2, "x-overflow": "reject-publish" })).await;
    expire(source, at_least_once()).await;
    expect_in(target, 0..MESSAGES).await
}

/// The source would expire meanwhile, if it had no dead letters.
pub(super) async fn declare_target_late(context: &Context, dice: &Dice) -> usize {
    let [source, target] = queues(context, dice);
    let mut arguments = at_least_once();
    arguments["x-expires"] = 10_000.into();
    expire(source, arguments).await;
    target.declare(true, &json!({})).await;
    expect_in(target, 0..MESSAGES).await
}

/// A namespace's TTL makes dead letters, also in a queue that is not in memory.
pub(super) async fn expire_by_namespace(context: &Context, dice: &Dice) -> usize {
    let [source, target] = queues(context, dice);
    target.declare(true, &json!({})).await;
    let own_ttl = format!("persistent/{DEFAULT_NAMESPACE}/target/messageTTL?messageTTL=86400");
    context.demand("POST", &own_ttl, &Value::Null).await;
    source.declare(true, &dice.pick(&[at_most_once(), at_least_once()])).await;
    publish(source, 0..MESSAGES).await;
    set_policy(context, "messageTTL", json!(10)).await;
    if dice.percent(50) {
        unload(context, &format!("{DEFAULT_NAMESPACE}/source")).await;
    }
    expect_in(target, 0..MESSAGES).await
}

/// A new `message-ttl` spares the messages that a queue already has, also after a move.
pub(super) async fn shorten_ttl(context: &Context, dice: &Dice) -> usize {
    let [source, _] = queues(context, dice);
    source.declare(true, &json!({})).await;
    publish(source, 0..MESSAGES).await;
    if dice.percent(50) {
        let nodes = vec![Node::Broker(0), Node::Broker(1)];
        _ = context.cluster.inject(&Fault::Kill { nodes, downtime: Duration::ZERO }).await;
    }
    let policy = json!({ "pattern": "^source$", "definition": { "message-ttl": 1_000 } });
    context.demand("PUT", "/api/policies/%2F/short", &policy).await;
    sleep(dice.millis(0..=10_000)).await;
    unload(context, &format!("{DEFAULT_NAMESPACE}/source")).await;
    sleep(OUTAGE).await;
    expect_in(source, 0..MESSAGES).await
}

/// A policy that is deleted and set again still expires the messages that arrived under it.
pub(super) async fn replace_ttl(context: &Context, dice: &Dice) -> usize {
    let [source, target] = queues(context, dice);
    let path = "/api/policies/%2F/retries";
    let policy = json!({ "pattern": "^source$", "definition": { "message-ttl": 20_000 } });
    context.demand("PUT", path, &policy).await;
    target.declare(true, &json!({})).await;
    source.declare(true, &at_most_once()).await;
    publish(source, 0..MESSAGES / 2).await;
    context.demand("DELETE", path, &Value::Null).await;
    sleep(dice.millis(0..=2_000)).await;
    context.demand("PUT", path, &policy).await;
    publish(source, MESSAGES / 2..MESSAGES).await;
    expect_in(target, 0..MESSAGES).await
}

/// A share group without a policy keeps the records that its members could not process.
pub(super) async fn exhaust_share_group(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Share, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    send(&route, dice, 0..MESSAGES).await;
    let fail = async {
        loop {
            let Err(retry) = route.share_member().fail_all().await;
            back_off(retry, dice).await;
        }
    };
    within::<()>(OUTAGE, fail).await;
    let topic = format!("persistent://{DEFAULT_NAMESPACE}/{}-{SUBSCRIPTION}-DLQ", route.name);
    let letters = BTreeSet::from_iter(plain::backlog(context, &topic, "dead-letters").await);
    assert!(letters.len() as u64 == MESSAGES, "{topic} must get every record, but has {letters:?}");
    letters.len()
}
