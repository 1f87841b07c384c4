//! Checks that a topic removes nothing that a reader holds, and that a plan counts exactly what its change removes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use super::{send, unload};
use crate::clients::Context;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{expect_all, receive};
use crate::dice::Dice;
use crate::plan::EVICTION;
use crate::world::sleep;

/// The time in which a limit of one minute takes effect, also in a topic that is not in memory.
const REMOVAL_TIME: Duration = Duration::from_secs(300);

/// A newly loaded topic does not know the offsets of its groups, and must keep their records beyond the unread period.
pub(super) async fn stop_group(context: &Context, dice: &Dice) -> usize {
    context.demand("POST", "brokers/configuration/unreadRetentionTimeInMinutes/1", &Value::Null).await;
    let route = AnyRoute::new(context, Protocol::Kafka, DEFAULT_NAMESPACE, 0);
    route.create().await;
    route.add_reader().await;
    for round in 0..2 {
        send(&route, dice, 4 * round..4 * (round + 1)).await;
        unload(context, &route.stored_name()).await;
    }
    sleep(REMOVAL_TIME).await;
    expect_all(&route, dice, "a topic with a stopped group", 0..8).await
}

pub(super) async fn compare_with_plans(context: &Context, dice: &Dice) -> usize {
    let changes = [
        (
            "backlogQuota?backlogQuotaType=destination_storage",
            json!({ "limitSize": dice.between(200..=2_000), "policy": EVICTION }),
        ),
        ("messageTTL?messageTTL=1", Value::Null),
        ("retention", json!({ "retentionTimeInMinutes": 1, "retentionSizeInMB": -1 })),
    ];
    // By their producers' clocks, the messages are older than a TTL of two hours.
    context.cluster.clients.set_clock_skew(-3 * 3_600_000);
    let mut checks = Vec::new();
    for protocol in Protocol::ALL {
        let (policy, value) = dice.pick(&changes);
        checks.push(compare_with_plan(
            AnyRoute::new(context, protocol, DEFAULT_NAMESPACE, 0),
            dice,
            policy,
            value,
        ));
    }
    join_all(checks).await.into_iter().sum()
}

async fn compare_with_plan(route: AnyRoute<'_>, dice: &Dice, policy: &str, value: Value) -> usize {
    let context = route.context;
    route.create().await;
    route.add_reader().await;
    // A group's name stands for a subscription until the group has consumed.
    receive(&route, dice, &BTreeSet::new()).await;
    sleep(Duration::from_secs(60)).await;
    let sent = dice.between(1..=40);
    send(&route, dice, 0..sent / 2).await;
    if dice.percent(50) {
        unload(context, &route.stored_name()).await;
    }
    send(&route, dice, sent / 2..sent).await;
    let long_ttl = format!("/admin/plan/admin/v2/{}/messageTTL?messageTTL=7200", route.path());
    let plan = context.demand("POST", &long_ttl, &Value::Null).await;
    assert!(
        plan["unreadMessages"]["messages"] == 0,
        "the plan of a TTL must ignore the producer's clock, but that of {} is {plan}",
        route.name
    );
    let path = format!("{}/{policy}", route.path());
    let plan = context.demand("POST", &format!("/admin/plan/admin/v2/{path}"), &value).await;
    context.demand("POST", &path, &value).await;
    sleep(REMOVAL_TIME).await;
    let removed = sent - receive(&route, dice, &BTreeSet::from_iter(0..sent)).await.len() as u64;
    assert!(
        plan["unreadMessages"]["messages"] == removed,
        "a plan must count what its change removes, but {policy} took {removed} of {sent} from {} after {plan}",
        route.name
    );
    sent as usize
}
