//! Damages records in the metadata store while producers are at work, and later puts their contents back. A violated rule
//! panics, which fails the run.
//!
//! - A message may be refused meanwhile, but each confirmed one must reach its consumer after the repair.
//! - The clients of another namespace must be served throughout.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use magnetar_common::metadata::{Expect, MetadataStore};
use magnetar_proto_bookkeeper::paths;
use serde_json::Value;

use crate::clients::Context;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{SERVICE_TIMEOUT, Sender, expect_all};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{now, sleep, within};

const OTHER_NAMESPACE: &str = "public/other";
/// A text that is neither JSON nor a protocol buffer.
const GARBAGE: Bytes = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff damaged");
const DAMAGE_TIME: Duration = Duration::from_secs(20);
const ATTEMPT_TIME: Duration = Duration::from_secs(5);
const FIRST_MESSAGES: u64 = 4;

/// Returns the numbers of confirmed messages and of damaged records, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    context.demand("PUT", &format!("namespaces/{OTHER_NAMESPACE}"), &Value::Null).await;
    let route = |namespace| move |(number, protocol)| AnyRoute::new(context, protocol, namespace, number);
    // A queue has the most kinds of records.
    let protocols = [Protocol::Amqp; 4].into_iter().chain(Protocol::ALL);
    let routes = Vec::from_iter(protocols.enumerate().map(route(DEFAULT_NAMESPACE)));
    let witnesses =
        [(9, Protocol::Pulsar), (9, Protocol::Amqp), (9, Protocol::RocketMq)].map(route(OTHER_NAMESPACE));
    for route in routes.iter().chain(&witnesses) {
        route.set_up().await;
    }
    let mut senders = Vec::from_iter(routes.iter().map(|route| Sender::new(route, dice)));
    for sender in &mut senders {
        for number in 0..FIRST_MESSAGES {
            sender.send(number).await;
        }
    }

    let originals = damage(context, dice, &routes).await;
    reload(context, dice, &routes).await;
    let end = now() + DAMAGE_TIME;
    let attempts = join_all(senders.into_iter().map(|sender| attempt_until(sender, dice, end)));
    let witnessed = witnesses.iter().map(|route| async move {
        let sent = within(DAMAGE_TIME + SERVICE_TIMEOUT, Sender::new(route, dice).send_until(end, 0..)).await;
        let sent = sent.unwrap_or_else(|| panic!("{} must be served, as its records are intact", route.name));
        expect_all(route, dice, &route.name, sent.into_iter().map(|(_, number)| number)).await
    });
    let (confirmed, _) = join(attempts, join_all(witnessed)).await;

    repair(context, &originals).await;
    let checks = routes.iter().zip(confirmed).map(|(route, confirmed)| async move {
        let last = 1_000_000;
        let sent = within(2 * SERVICE_TIMEOUT, Sender::new(route, dice).send(last)).await;
        assert!(sent.is_some(), "{} must accept messages once its records are repaired", route.name);
        expect_all(route, dice, &route.name, (0..FIRST_MESSAGES).chain(confirmed).chain([last])).await
    });
    format!("messages={} faults={}", join_all(checks).await.iter().sum::<usize>(), originals.len())
}

/// Overwrites a record of most routes, and sometimes that of their namespace. Returns the keys with their former values.
async fn damage(context: &Context, dice: &Dice, routes: &[AnyRoute<'_>]) -> Vec<(String, Bytes)> {
    let store = &context.cluster.metadata.store;
    let records = store.scan("/", None, usize::MAX).await.expect("the store is open");
    let mut originals = Vec::new();
    for route in routes.iter().filter(|_| dice.percent(70)) {
        let takes_ledger = dice.percent(15);
        let candidates = Vec::from_iter(records.iter().filter(|(key, value)| {
            if takes_ledger {
                paths::parse_ledger_path(key).is_some()
                    && String::from_utf8_lossy(&value.bytes).contains(&route.name)
            } else {
                key.contains(&route.name)
            }
        }));
        let (key, value) = dice.pick(&candidates);
        originals.push((key.clone(), value.bytes.clone()));
    }
    if dice.percent(10) {
        let key = format!("/admin/policies/{DEFAULT_NAMESPACE}");
        let value = store.get(&key).await.expect("the store is open").expect("the namespace exists");
        originals.push((key, value.bytes));
    }
    for (key, _) in &originals {
        println!("{:11.6} {key} is damaged", now().as_secs_f64());
        store.put(key, GARBAGE, Expect::Any).await.expect("the store is open");
    }
    originals
}

/// Makes the brokers read some or all of the records again.
async fn reload(context: &Context, dice: &Dice, routes: &[AnyRoute<'_>]) {
    if dice.percent(60) {
        let nodes = Vec::from_iter((0..context.plan.cluster.brokers).map(Node::Broker));
        let kill = Fault::Kill { nodes, downtime: dice.millis(0..=2_000) };
        return context.cluster.inject(&kill).await.expect("no storage is lost");
    }
    for route in routes.iter().filter(|_| dice.percent(40)) {
        within(ATTEMPT_TIME, context.attempt("PUT", &format!("{}/unload", route.path()), &Value::Null)).await;
    }
}

/// Sends each new message once, and returns those that were confirmed.
async fn attempt_until(mut sender: Sender<'_, AnyRoute<'_>>, dice: &Dice, end: Duration) -> Vec<u64> {
    let mut confirmed = Vec::new();
    for number in (FIRST_MESSAGES..).take_while(|_| now() < end) {
        if let Some(Ok(())) = within(ATTEMPT_TIME, sender.attempt(number)).await {
            confirmed.push(number);
        }
        sleep(dice.millis(0..=2_000)).await;
    }
    confirmed
}

/// Puts the former values back, except where a server has replaced or deleted the record.
async fn repair(context: &Context, originals: &[(String, Bytes)]) {
    let store = &context.cluster.metadata.store;
    for (key, original) in originals {
        let current = store.get(key).await.expect("the store is open");
        if current.is_some_and(|current| current.bytes == GARBAGE) {
            store.put(key, original.clone(), Expect::Any).await.expect("the store is open");
        }
    }
}
