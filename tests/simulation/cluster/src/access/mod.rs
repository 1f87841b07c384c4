//! Revokes a user's permissions around a fault of the metadata store. A violated rule panics, which fails the run.
//!
//! - Every broker knows a user, and its permissions of RabbitMQ, as soon as their creation is confirmed.
//! - From [`REVOCATION_TIME`] after the confirmation, no message of that user is stored, on old or on new connections.
//! - The producers of another user go on during the fault.
//! - A broker that has stepped aside without the metadata store serves no HTTP request of a deleted user.
//! - The scheduled messages of both users follow the rules in `schedules`.

mod schedules;

use std::time::Duration;

use futures::future::{join, join_all, join3};
use serde_json::{Value, json};

use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{SERVICE_TIMEOUT, Sender, receive};
use crate::clients::{ClientSettings, Context, PASSWORD};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{now, sleep, within};

const KEPT: &str = "kept";
const REVOKED: &str = "revoked";
const DELETED: &str = "deleted";
/// The time beyond its lease in which a broker without the metadata store steps aside.
const STEP_ASIDE_TIME: Duration = Duration::from_secs(10);
/// The time in which a broker closes the connections that have lost a permission.
const REVOCATION_TIME: Duration = Duration::from_secs(3);
const FAULT_TIME: Duration = Duration::from_secs(25);
/// The number of the first message that is sent without permission.
const FIRST_FORBIDDEN: u64 = 1_000_000;

/// Returns the number of delivered messages, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let protocols = [Protocol::Pulsar, Protocol::Kafka, Protocol::Amqp, Protocol::OpenWire];
    let routes = protocols.map(|protocol| AnyRoute::new(context, protocol, DEFAULT_NAMESPACE, 0));
    for route in &routes {
        route.set_up().await;
    }
    let kept = create_user(context, KEPT).await;
    let revoked = create_user(context, REVOKED).await;
    let kept_routes = routes.each_ref().map(|route| route.for_clients_of(&kept));
    let revoked_routes = routes.each_ref().map(|route| route.for_clients_of(&revoked));
    let mut kept_senders = kept_routes.each_ref().map(|route| Sender::new(route, dice));
    let mut revoked_senders = revoked_routes.each_ref().map(|route| Sender::new(route, dice));
    for sender in kept_senders.iter_mut().chain(&mut revoked_senders) {
        sender.send(0).await;
    }

    let scheduled = schedules::start(&kept, &revoked, dice).await;

    let brokers = Vec::from_iter((0..context.plan.cluster.brokers).map(Node::Broker));
    let misses_change = dice.percent(30);
    let revoke = async {
        context.demand("DELETE", &grant_path(REVOKED), &Value::Null).await;
        sleep(REVOCATION_TIME).await;
    };
    let silence = async {
        if misses_change {
            let fault = Fault::SilenceWatches { node: dice.pick(&brokers), duration: FAULT_TIME };
            context.cluster.inject(&fault).await.expect("no storage is lost");
        }
    };
    let rest = async {
        revoke.await;
        let revoked_at = now();
        let end = now() + FAULT_TIME;
        let outage = async {
            if !misses_change {
                let from = brokers.clone();
                let fault =
                    Fault::Partition { node: Node::Metadata, from, one_way: false, duration: FAULT_TIME };
                context.cluster.inject(&fault).await.expect("no storage is lost");
            }
        };
        let allowed = kept_senders.into_iter().zip(&routes).map(|(sender, route)| async move {
            let sent =
                within(FAULT_TIME + SERVICE_TIMEOUT, sender.send_until(end, 1..)).await.unwrap_or_default();
            let is_served = sent.iter().any(|(began, _)| *began + FAULT_TIME / 2 > end);
            assert!(is_served, "a permitted producer of {} must go on, but has sent {sent:?}", route.name);
            sent
        });
        let forbidden = revoked_senders.into_iter().map(|sender| attempt_until(sender, dice, end));
        (join3(outage, join_all(allowed), join_all(forbidden)).await.1, revoked_at)
    };
    let ((), (sent, revoked_at)) = join(silence, rest).await;

    let checks = routes.iter().zip(sent).map(|(route, sent)| async move {
        let last = FIRST_FORBIDDEN - 1;
        Sender::new(route, dice).send(last).await;
        let wanted = sent.iter().map(|(_, number)| *number).chain([last]).collect();
        let received = receive(route, dice, &wanted).await;
        assert!(wanted.is_subset(&received), "{} must deliver {wanted:?}, but has {received:?}", route.name);
        let forbidden = Vec::from_iter(received.range(FIRST_FORBIDDEN..));
        assert!(
            forbidden.is_empty(),
            "{} has stored {forbidden:?} after their permission was revoked",
            route.name
        );
        received.len()
    });
    let messages: usize = join_all(checks).await.iter().sum();
    schedules::check(context, dice, scheduled, revoked_at).await;
    if brokers.len() > 1 {
        delete_user_beside_a_cut(context, dice).await;
    }
    format!("messages={messages} faults=1")
}

async fn delete_user_beside_a_cut(context: &Context, dice: &Dice) {
    let brokers = context.plan.cluster.brokers;
    let at = |user, broker| context.with(ClientSettings { user, broker: Some(broker) });
    create_user(context, DELETED).await;
    let permissions = format!("/api/permissions/%2F/{DELETED}");
    context.demand("PUT", &permissions, &json!({ "configure": ".*", "write": ".*", "read": ".*" })).await;
    for broker in 0..brokers {
        let known = at(None, broker).attempt("GET", &permissions, &Value::Null).await;
        assert!(
            known.is_ok_and(|known| known.status.is_success()),
            "broker {broker} must know {permissions}"
        );
    }
    let cut_off = dice.index(brokers);
    at(Some(DELETED), cut_off).demand("GET", "/api/queues", &Value::Null).await;
    let stale_time = context.plan.cluster.lease + STEP_ASIDE_TIME;
    let from = vec![Node::Broker(cut_off)];
    let fault =
        Fault::Partition { node: Node::Metadata, from, one_way: false, duration: stale_time + FAULT_TIME };
    let requests = async {
        at(None, (cut_off + 1) % brokers).demand("DELETE", &format!("users/{DELETED}"), &Value::Null).await;
        sleep(stale_time).await;
        for path in ["/api/whoami", "/api/queues", "clusters"] {
            let response = at(Some(DELETED), cut_off).attempt("GET", path, &Value::Null).await;
            assert!(
                !response.is_ok_and(|response| response.status.is_success()),
                "a deleted user has read {path}"
            );
        }
    };
    let (injected, ()) = join(context.cluster.inject(&fault), requests).await;
    injected.expect("no storage is lost");
}

fn grant_path(user: &str) -> String {
    format!("namespaces/{DEFAULT_NAMESPACE}/permissions/{user}")
}

/// Returns the context of the user's clients.
async fn create_user(context: &Context, user: &'static str) -> Context {
    context
        .demand("PUT", &format!("users/{user}"), &json!({ "password": PASSWORD, "home": DEFAULT_NAMESPACE }))
        .await;
    let asked = (0..context.plan.cluster.brokers).map(|broker| async move {
        let at_broker = context.with(ClientSettings { user: None, broker: Some(broker) });
        let users = at_broker.demand("GET", "users", &Value::Null).await;
        let is_listed = users.as_array().into_iter().flatten().any(|listed| listed["name"] == user);
        assert!(is_listed, "broker {broker} must know the confirmed user {user}, but lists {users}");
    });
    join_all(asked).await;
    context.demand("POST", &grant_path(user), &json!(["produce"])).await;
    context.with(ClientSettings { user: Some(user), broker: None })
}

async fn attempt_until(mut sender: Sender<'_, AnyRoute<'_>>, dice: &Dice, end: Duration) {
    for number in (FIRST_FORBIDDEN..).take_while(|_| now() < end) {
        sleep(dice.millis(0..=6_000)).await;
        within(FAULT_TIME, sender.attempt(number)).await;
    }
}
