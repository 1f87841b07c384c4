//! Runs a large cluster through a few events, and prints the load that each of them puts on the metadata store.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use magnetar_broker_metadata::config::BrokerConfig;
use serde_json::{Value, json};

use crate::clients::Context;
use crate::cluster::CLUSTER_NAME;
use crate::plan::{ClusterPlan, Fault, Node, Plan, Thresholds};
use crate::world::{Load, now, sleep, within};

const BOOKIES_PER_BROKER: usize = 3;
const BOOKIES_FOR_DOUBLING: usize = 6;
const BUNDLES_PER_NAMESPACE: usize = 32;
/// Each server is in one of this many racks, and the first rack fails.
const RACKS: usize = 30;
/// The number of admin requests that run at the same time.
const CONCURRENCY: usize = 16;
const PHASE_TIMEOUT: Duration = Duration::from_secs(600);
const MINUTE: Duration = Duration::from_secs(60);

/// Returns the plan of a large cluster, without steps. Brokers get the longer lease that bookies have by default.
pub(crate) fn plan(brokers: usize, doubles: bool) -> Plan {
    let broker = BrokerConfig::default();
    let bookie = magnetar_bookie::Config::new("".into(), Vec::new());
    let cluster = ClusterPlan {
        brokers,
        is_alone: false,
        bookies: if doubles { BOOKIES_FOR_DOUBLING } else { brokers * BOOKIES_PER_BROKER },
        pooled_bookies: 0,
        elastic: None,
        racks: RACKS,
        ledger_disks: 1,
        quorums: [3, 3, 2],
        lease: bookie.lease_ttl,
        latency: Duration::from_micros(500),
        sync_latency: Duration::from_millis(1),
        ledger_entries_max: broker.ledger_entries_max,
        ledger_age_max: broker.ledger_age_max,
        tail_cache_bytes: 0,
        idle_topics: None,
        lost_bookie_delay: Duration::from_secs(10),
        gc_interval: bookie.gc_interval,
        store: None,
        has_all_protocols: false,
        has_users: false,
        memory_bytes: None,
        look_ahead: None,
        thresholds: Thresholds::default(),
    };
    Plan { cluster, topics: Vec::new(), duration: Duration::ZERO, steps: Vec::new() }
}

/// Runs the events, with one namespace for each broker. Panics if a phase does not finish or a message is lost.
pub(crate) async fn run(context: Arc<Context>, topics_per_namespace: usize, doubles: bool) {
    let plan = &context.plan.cluster;
    let context = &*context;
    let namespaces: Vec<_> = (0..plan.brokers).map(|number| format!("large/namespace-{number}")).collect();
    let topics_of =
        |namespace| (0..topics_per_namespace).map(move |number| format!("{namespace}/topic-{number}"));
    let topics: Vec<_> = namespaces.iter().flat_map(topics_of).collect();
    println!(
        "{} brokers, {} bookies, {} topics; each cell: mean / busiest second\n",
        plan.brokers,
        plan.bookies,
        topics.len()
    );
    println!(
        "| phase | seconds | reads/s | writes/s | watch events/s | MB/s sent |\n|---|---|---|---|---|---|"
    );

    phase(context, "all servers start at once", sleep(MINUTE / 2)).await;
    phase(context, "the topics are created", async {
        context.demand("PUT", "tenants/large", &json!({ "allowedClusters": [CLUSTER_NAME] })).await;
        let bundles = json!({ "bundles": { "numBundles": BUNDLES_PER_NAMESPACE } });
        let paths: Vec<_> = namespaces.iter().map(|name| format!("namespaces/{name}")).collect();
        each(&paths, |path| context.demand("PUT", path, &bundles)).await;
        let paths: Vec<_> = topics.iter().map(|topic| format!("persistent/{topic}/subscription/s")).collect();
        each(&paths, |path| context.demand("PUT", path, &Value::Null)).await;
        each(&topics, |topic| publish(context, topic)).await;
    })
    .await;
    if doubles {
        double_brokers(context).await;
        phase(context, "every topic is written and read", each(&topics, |topic| check(context, topic))).await;
        return;
    }
    phase(context, "nothing changes", sleep(MINUTE)).await;
    phase(context, "one policy changes each second", async {
        for namespace in namespaces.iter().cycle().take(MINUTE.as_secs() as usize) {
            context
                .demand(
                    "POST",
                    &format!("namespaces/{namespace}/messageTTL"),
                    &json!(86_400 + now().as_secs()),
                )
                .await;
            sleep(Duration::from_secs(1)).await;
        }
    })
    .await;

    let rack = |count: usize| (0..count).step_by(RACKS);
    let nodes = rack(plan.brokers).map(Node::Broker).chain(rack(plan.bookies).map(Node::Bookie)).collect();
    let cluster = Arc::clone(&context.cluster);
    let fault = Fault::PowerCut { nodes, downtime: 100 * PHASE_TIMEOUT };
    tokio::spawn(async move { cluster.inject(&fault).await });
    phase(context, "a rack is lost and re-replicated", async {
        sleep(MINUTE).await;
        while context.cluster.ledgers_on(rack(plan.bookies)).await > 0 {
            sleep(MINUTE / 6).await;
        }
    })
    .await;
    phase(context, "every topic is written and read", each(&topics, |topic| check(context, topic))).await;
}

/// Stops half of the brokers, and starts them again when the others own everything. No client looks a topic up meanwhile.
async fn double_brokers(context: &Context) {
    let brokers = context.plan.cluster.brokers;
    let counts = || context.cluster.bundle_counts();
    let bundles: usize = counts().iter().sum();
    let cluster = Arc::clone(&context.cluster);
    let fault = Fault::PowerCut { nodes: (0..brokers / 2).map(Node::Broker).collect(), downtime: 2 * MINUTE };
    let outage = tokio::spawn(async move { cluster.inject(&fault).await });
    phase(context, "half of the brokers are lost", sleep(3 * MINUTE / 2)).await;
    let taken_over: usize = counts()[brokers / 2..].iter().sum();
    assert!(taken_over >= bundles, "only {taken_over} of {bundles} bundles have an owner");
    drop(outage.await);
    let share = bundles * 3 / 4 / brokers;
    let growth = async {
        while counts().iter().any(|count| *count < share) {
            sleep(Duration::from_secs(1)).await;
        }
    };
    phase(context, "the brokers double", async {
        let outcome = within(5 * MINUTE, growth).await;
        assert!(outcome.is_some(), "a broker has fewer than {share} bundles: {:?}", counts());
    })
    .await;
}

/// Runs `work` for at least a second, and prints the load meanwhile.
async fn phase(context: &Context, name: &str, work: impl Future<Output = ()>) {
    let first = now().as_secs();
    within(PHASE_TIMEOUT, work).await.unwrap_or_else(|| panic!("the phase '{name}' did not finish"));
    sleep(Duration::from_secs(1)).await;
    let loads = context.cluster.metadata.traffic.lock().since(first);
    let cell = |figure: fn(&Load) -> u64, unit: f64, digits: usize| {
        let mean = loads.iter().map(figure).sum::<u64>() as f64 / loads.len() as f64;
        let peak = loads.iter().map(figure).max().unwrap_or(0) as f64;
        format!("{:.digits$} / {:.digits$}", mean / unit, peak / unit)
    };
    let cells = [
        cell(|load| load.reads, 1.0, 0),
        cell(|load| load.writes, 1.0, 0),
        cell(|load| load.watch_events, 1.0, 0),
        cell(|load| load.bytes, 1e6, 1),
    ];
    println!("| {name} | {} | {} |", loads.len(), cells.join(" | "));
}

async fn each<'a, F: Future>(names: &'a [String], work: impl Fn(&'a str) -> F) {
    let work: Vec<F> = names.iter().map(|name| work(name)).collect();
    stream::iter(work).buffer_unordered(CONCURRENCY).count().await;
}

/// Publishes a message whose payload is the topic's name.
async fn publish(context: &Context, topic: &str) {
    let path = format!("/topics/persistent/{topic}");
    let body = json!({ "messages": [{ "payload": topic }] });
    while context.demand("POST", &path, &body).await["messagePublishResults"][0]["errorCode"] != 0 {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that the topic still has its first message, and that it accepts another.
async fn check(context: &Context, topic: &str) {
    let path = format!("persistent/{topic}/examinemessage?initialPosition=earliest&messagePosition=1");
    assert_eq!(context.demand("GET", &path, &Value::Null).await, topic, "a topic keeps its first message");
    publish(context, topic).await;
}
