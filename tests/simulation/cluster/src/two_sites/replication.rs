//! Runs two clusters that replicate a topic and a subscription to each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use super::{HEALING_TIME, RECOVERY_TIMEOUT, turbulence};
use crate::clients::Context;
use crate::clients::pulsar::plain;
use crate::cluster::{HTTP_PORT, PULSAR_PORT, Site};
use crate::dice::Dice;
use crate::world::{sleep, within};

const SITES: [&str; 2] = [Site::HOME.name, Site::FAR.name];
const TOPIC: &str = "persistent://geo/both/t";
const TOPIC_PATH: &str = "persistent/geo/both/t";
const SUBSCRIPTION: &str = "failing-over";
const IDLE_TIME: Duration = Duration::from_secs(120);
/// Counting the entries can load the topic again, and each cluster then takes one snapshot of four markers.
const MARKERS_OF_A_LOAD: u64 = 8;

/// Returns the number of messages, and how many of them a consumer that fails over does not receive again, as text.
pub(crate) async fn run(sites: [Arc<Context>; 2]) -> String {
    let [home, far] = [&*sites[0], &*sites[1]];
    let dice = Dice::new(home.cluster.world.dice.seed());
    within(RECOVERY_TIMEOUT, join(set_up(home, far, 1), set_up(far, home, 0)))
        .await
        .expect("the clusters must start");
    let producers =
        join_all(sites.iter().zip(SITES).map(|(site, name)| plain::produce(site, &dice, TOPIC, name)));
    let clients = join(producers, plain::consume(home, &dice, TOPIC, SUBSCRIPTION));
    let ((), (confirmed, consumed)) = join(turbulence(home, far, &dice), clients).await;
    sleep(HEALING_TIME).await;
    within(RECOVERY_TIMEOUT, join(drain(home, SITES[1]), drain(far, SITES[0])))
        .await
        .expect("the links must catch up by themselves");

    let stored = join_all(sites.iter().map(|site| plain::backlog(site, TOPIC, "review"))).await;
    for (origin, name) in SITES.iter().enumerate() {
        let [own, copied] = [origin, 1 - origin]
            .map(|site| Vec::from_iter(stored[site].iter().filter(|text| text.starts_with(name))));
        assert_eq!(own, copied, "the messages of {name} must arrive once and in their order");
        let lost = Vec::from_iter(confirmed[origin].iter().filter(|text| !own.contains(text)));
        assert!(lost.is_empty(), "{name} has lost confirmed messages: {lost:?}");
    }
    let left = plain::backlog(far, TOPIC, SUBSCRIPTION).await;
    let seen = BTreeSet::from_iter(consumed.iter().chain(&left));
    let missed = Vec::from_iter(stored[1].iter().filter(|text| !seen.contains(text)));
    assert!(missed.is_empty(), "a consumer that fails over must miss no message, but misses {missed:?}");

    let before = join(entries(home), entries(far)).await;
    sleep(IDLE_TIME).await;
    let after = join(entries(home), entries(far)).await;
    let added = after.0.saturating_sub(before.0).max(after.1.saturating_sub(before.1));
    assert!(added <= MARKERS_OF_A_LOAD, "an idle topic must not keep growing, but it got {added} markers");
    format!("messages={} skipped_after_failover={}", stored[1].len(), stored[1].len() - left.len())
}

async fn set_up(site: &Context, other: &Context, other_number: usize) {
    let brokers =
        Vec::from_iter(other.cluster.broker_hosts().map(|host| format!("{}:{PULSAR_PORT}", host.address)));
    let record = json!({
        "serviceUrl": format!("http://{}", other.any_broker(HTTP_PORT)),
        "brokerServiceUrl": format!("pulsar://{}", brokers.join(",")),
    });
    let policies = json!({
        "replication_clusters": SITES,
        "retention_policies": { "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 },
    });
    site.demand("PUT", &format!("clusters/{}", SITES[other_number]), &record).await;
    site.demand("PUT", "tenants/geo", &json!({ "allowedClusters": SITES })).await;
    site.demand("PUT", "namespaces/geo/both", &policies).await;
    site.demand("PUT", TOPIC_PATH, &Value::Null).await;
}

async fn drain(site: &Context, other: &str) {
    while site.demand("GET", &format!("{TOPIC_PATH}/stats"), &Value::Null).await["replication"][other]["replicationBacklog"]
        != 0
    {
        sleep(Duration::from_secs(1)).await;
    }
}

async fn entries(site: &Context) -> u64 {
    let stats = site.demand("GET", &format!("{TOPIC_PATH}/internalStats"), &Value::Null).await;
    stats["numberOfEntries"].as_u64().expect("the statistics count the entries")
}
