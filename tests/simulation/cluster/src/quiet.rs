//! Sends single messages to a topic that is unloaded, moved or killed after each. A violated rule panics, which fails the run.
//!
//! - The topic's records stay within 4 KB, because only a crash of its owner costs it a new ledger.
//! - Every confirmed message is delivered, also after the bookies have merged its runs.

use std::time::Duration;

use bytes::Bytes;
use magnetar_common::metadata::MetadataStore;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths;
use serde_json::Value;

use crate::clients::Context;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{Sender, expect_all};
use crate::dice::Dice;
use crate::plan::{ClusterPlan, Fault, Node, SHORT_MERGE_INTERVAL};
use crate::world::sleep;

/// The time after which a topic without clients is unloaded.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(2);
const MESSAGES: u64 = 16;
const KILLS_MAX: usize = 3;
/// The number of ledgers that may be finished without a crash, because a bookie has answered late.
const SPARE_LEDGERS: usize = 2;
const RECORD_BYTES_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug)]
enum Ending {
    Unload,
    Move,
    Restart,
    Kill,
}

/// The records of one topic in the metadata store.
#[derive(Default)]
pub(crate) struct Records {
    /// The keys and values of the ledgers that hold messages.
    pub(crate) ledgers: Vec<(String, Bytes)>,
    /// The size of all keys and values, with those of the cursors.
    bytes: usize,
}

impl Records {
    pub(crate) async fn of(route: &AnyRoute<'_>) -> Self {
        let name = Self::managed_ledger_name(route);
        let store = &route.context.cluster.metadata.store;
        let mut records = Records::default();
        for (key, value) in store.scan("/", None, usize::MAX).await.expect("the store is open") {
            let bytes = key.len() + value.bytes.len();
            if key.contains(&name) {
                records.bytes += bytes;
            } else if paths::parse_ledger_path(&key).is_some() {
                let custom = LedgerMetadata::decode(&value.bytes).expect("no record is damaged").custom;
                if custom.get("pulsar/managed-ledger").is_some_and(|owner| *owner == name) {
                    records.bytes += bytes;
                    if !custom.contains_key("pulsar/cursor") {
                        records.ledgers.push((key, value.bytes));
                    }
                }
            }
        }
        records
    }

    /// The route must use Pulsar's protocol in the default namespace.
    pub(crate) fn managed_ledger_name(route: &AnyRoute<'_>) -> String {
        format!("{DEFAULT_NAMESPACE}/persistent/{}", route.name)
    }
}

/// Gives the cluster a second broker, ledgers that are not due for a rollover, and no delay that outlasts a timeout.
pub(crate) fn adapt(cluster: &mut ClusterPlan) {
    cluster.is_alone = false;
    cluster.brokers = cluster.brokers.max(2);
    cluster.idle_topics = Some(IDLE_TIME);
    cluster.ledger_entries_max = 50_000;
    cluster.ledger_age_max = Duration::from_secs(3_600);
    cluster.thresholds.merge_interval = Some(SHORT_MERGE_INTERVAL);
    cluster.latency = cluster.latency.min(Duration::from_millis(1));
    cluster.exclude_stalling_disks();
}

/// Returns the numbers of delivered messages and of kills, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    let mut kills = 0;
    for number in 0..MESSAGES {
        Sender::new(&route, dice).send(number).await;
        let ending = dice.weighted(&[
            (4, Ending::Unload),
            (2, Ending::Move),
            (1, Ending::Restart),
            (usize::from(kills < KILLS_MAX), Ending::Kill),
        ]);
        kills += usize::from(matches!(ending, Ending::Kill));
        end(&route, dice, ending).await;
        wait_until_unloaded(&route).await;
        // The bookies flush now and then, which leaves them short runs to merge.
        sleep(dice.millis(0..=30_000)).await;
        let Records { ledgers, bytes } = Records::of(&route).await;
        assert!(
            ledgers.len() <= 1 + kills + SPARE_LEDGERS && bytes <= RECORD_BYTES_MAX,
            "a quiet topic's records must stay small, but after message {number}, {kills} kills and {ending:?} they \
             have {} ledgers and {bytes} bytes",
            ledgers.len()
        );
    }
    let messages = expect_all(&route, dice, "a quiet topic", 0..MESSAGES).await;
    format!("messages={messages} faults={kills}")
}

async fn end(route: &AnyRoute<'_>, dice: &Dice, ending: Ending) {
    let context = route.context;
    let Some(node) = broker_with(route).map(Node::Broker) else { return };
    let fault = match ending {
        Ending::Unload => return,
        Ending::Move => {
            context.demand("PUT", &format!("namespaces/{DEFAULT_NAMESPACE}/unload"), &Value::Null).await;
            return;
        }
        Ending::Restart => Fault::Restart { node },
        Ending::Kill => Fault::Kill { nodes: vec![node], downtime: dice.millis(0..=5_000) },
    };
    context.cluster.inject(&fault).await.expect("no storage is lost");
}

/// Returns the broker that has the route's topic in memory.
fn broker_with(route: &AnyRoute<'_>) -> Option<usize> {
    let topic = route.stored_name();
    let has_topic = |topics: &Vec<String>| topics.iter().any(|name| name.ends_with(&topic));
    route.context.cluster.loaded_topics().iter().position(has_topic)
}

/// Waits until no broker has the route's topic in memory, and its last ledger is closed.
pub(crate) async fn wait_until_unloaded(route: &AnyRoute<'_>) {
    while broker_with(route).is_some() {
        sleep(IDLE_TIME).await;
    }
    sleep(IDLE_TIME).await;
}
