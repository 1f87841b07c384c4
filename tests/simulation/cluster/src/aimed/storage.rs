//! Damages or fills the places in which messages are stored, at the moment when the cluster relies on them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures::future::join;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataStore};
use magnetar_common::storage::Storage;
use serde_json::{Value, json};

use super::{owner_of, send, set_policy, unload};
use crate::clients::amqp::options::Queue;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::route::{SERVICE_TIMEOUT, Sender, expect_all, receive};
use crate::clients::{ClientSettings, Context};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::quiet::{Records, wait_until_unloaded};
use crate::world::{now, sleep, sleep_until, within};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a loaded topic with a backlog of 8 messages, of which the first 4 are in a closed ledger.
async fn backlog<'a>(context: &'a Context, dice: &Dice) -> AnyRoute<'a> {
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    send(&route, dice, 0..4).await;
    unload(context, &route.stored_name()).await;
    send(&route, dice, 4..8).await;
    route
}

fn offloading(after_seconds: u64, lag_seconds: u64) -> Value {
    json!({
        "managedLedgerOffloadThresholdInSeconds": after_seconds,
        "managedLedgerOffloadDeletionLagInMillis": lag_seconds * 1_000,
    })
}

/// An owner dies while the claim of an upload is on its way. No object may outlive the topic.
pub(super) async fn crash_during_claim(context: &Context, dice: &Dice) -> usize {
    set_policy(context, "offloadPolicies", offloading(20, 0)).await;
    let route = backlog(context, dice).await;
    let owner = owner_of(context, &route.stored_name());
    let node = Node::Broker(owner);
    let duration = Duration::from_secs(28);
    let end = now() + duration;
    let crash = async {
        sleep(Duration::from_secs(22)).await;
        // A change of the policies makes the topic look for its next step.
        let other = context.with(ClientSettings { user: None, broker: Some(1 - owner) });
        set_policy(&other, "offloadPolicies", offloading(19, 0)).await;
        sleep_until(end - Duration::from_millis(100)).await;
        context.cluster.inject(&Fault::Kill { nodes: vec![node], downtime: Duration::ZERO }).await
    };
    _ = join(context.cluster.inject(&Fault::StallWrites { node, applies_late: false, duration }), crash)
        .await;
    let checked = expect_all(&route, dice, "a topic whose owner died", 0..8).await;
    context.demand("DELETE", &format!("{}?force=true", route.path()), &Value::Null).await;
    let are_gone = async {
        while !context.cluster.offloaded_objects().is_empty() {
            sleep(MINUTE / 6).await;
        }
    };
    within(20 * MINUTE, are_gone).await.expect("the objects of a deleted topic must be deleted");
    checked
}

/// An object vanishes between its upload and the release of the bookies' copy.
pub(super) async fn lose_object(context: &Context, dice: &Dice) -> usize {
    set_policy(context, "offloadPolicies", offloading(1, 30)).await;
    let route = backlog(context, dice).await;
    sleep(MINUTE / 4).await;
    let is_index = dice.percent(50);
    context.cluster.remove_first_object(|name| name.ends_with("-index") == is_index);
    sleep(2 * MINUTE).await;
    unload(context, &route.stored_name()).await;
    expect_all(&route, dice, "a topic that lost an object", 0..8).await
}

/// A restored topic keeps its backup until it has its own copy, and then outlives it. The copy ends with the topic.
pub(super) async fn lose_backup(context: &Context, dice: &Dice) -> usize {
    let route = backlog(context, dice).await;
    let bookies = || 0..context.plan.cluster.bookies;
    let deletion = format!("{}?force=true", route.path());
    let backup = context.job("backups").await.expect("a healthy cluster makes a backup");
    let id = backup["id"].as_str().expect("a backup has a name");
    context.demand("DELETE", &deletion, &Value::Null).await;
    let other_ledgers = context.cluster.ledgers_on(bookies()).await;
    context
        .job(&format!("backups/restore?id={id}&topic={}", route.stored_name()))
        .await
        .expect("a backup is restored");
    _ = context.job(&format!("backups/delete?id={id}")).await;
    sleep(dice.millis(0..=70_000)).await;
    let node = Node::Broker(dice.index(2));
    _ = context.cluster.inject(&Fault::Kill { nodes: vec![node], downtime: Duration::ZERO }).await;
    sleep(8 * MINUTE).await;
    context.cluster.remove_backups();
    unload(context, &route.stored_name()).await;
    let checked = expect_all(&route, dice, "a restored topic without its backup", 0..8).await;
    context.demand("DELETE", &deletion, &Value::Null).await;
    assert!(
        context.cluster.ledgers_on(bookies()).await <= other_ledgers,
        "a copy must be deleted with its topic"
    );
    checked
}

/// The only bookie loses the end of its journal. Readers may wait at the loss, but must not pass it.
pub(super) async fn cut_journal(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    send(&route, dice, 0..8).await;
    sleep(Duration::from_secs(1)).await;
    let disk = context.cluster.disk(0);
    let cut = async {
        sleep(Duration::from_secs(1)).await;
        let dir = Path::new("/journal");
        let names = disk.list(dir).expect("the journal has a directory");
        let newest =
            names.iter().rfind(|name| name.starts_with("journal-")).expect("the journal has a segment");
        disk.open(&dir.join(newest))
            .and_then(|file| file.truncate(512))
            .expect("a simulated file can be cut");
    };
    let nodes = vec![Node::Bookie(0), Node::Broker(0), Node::Broker(1)];
    _ = join(context.cluster.inject(&Fault::Kill { nodes, downtime: Duration::from_secs(5) }), cut).await;
    within(SERVICE_TIMEOUT, Sender::new(&route, dice).send(8)).await;
    let received = receive(&route, dice, &BTreeSet::from_iter(0..9)).await;
    assert!(
        received.iter().copied().eq(0..received.len() as u64),
        "a reader must not pass a loss, but got {received:?}"
    );
    8
}

/// The records of a resumed ledger return to an earlier end, as after a restore of the metadata store that nobody has noticed.
/// The entries behind that end were confirmed, so no new message may take their ids.
pub(super) async fn roll_back_ledger(context: &Context, dice: &Dice) -> usize {
    let store = &context.cluster.metadata.store;
    let route = AnyRoute::new(context, Protocol::Pulsar, DEFAULT_NAMESPACE, 0);
    route.set_up().await;
    send(&route, dice, 0..2).await;
    wait_until_unloaded(&route).await;
    let topic_key = layout::managed_ledger(&Records::managed_ledger_name(&route));
    let topic = store.get(&topic_key).await.expect("the store is open").expect("the topic exists");
    let earlier = Records::of(&route).await.ledgers;
    let ledgers = earlier.len();
    send(&route, dice, 2..3).await;
    wait_until_unloaded(&route).await;
    // The topic has a new ledger if a bookie has answered late.
    if Records::of(&route).await.ledgers.len() == ledgers {
        store.put(&topic_key, topic.bytes, Expect::Any).await.expect("the store is open");
        for (key, value) in earlier {
            store.put(&key, value, Expect::Any).await.expect("the store is open");
        }
    }
    send(&route, dice, 3..4).await;
    assert!(
        Records::of(&route).await.ledgers.len() > ledgers,
        "a new message must not overwrite an entry behind a ledger's recorded end"
    );
    expect_all(&route, dice, "a topic whose records were rolled back", [0, 1, 3]).await
}

/// A tenant without a quota is held before the disks are full, so another one can still write.
pub(super) async fn fill_disks(context: &Context, dice: &Dice) -> usize {
    const DISK_BYTES: u64 = 24 << 20;
    const MESSAGE_BYTES: usize = 64 << 10;
    context.cluster.disk(0).set_free(DISK_BYTES);
    context
        .demand("PUT", "tenants/modest", &json!({ "allowedClusters": [crate::cluster::Site::HOME.name] }))
        .await;
    context.demand("PUT", "namespaces/modest/work", &Value::Null).await;
    let queue = Queue { context, dice, namespace: DEFAULT_NAMESPACE, name: "unread" };
    queue.declare(true, &json!({})).await;
    let mut publisher = queue.publisher("");
    let mut stored = 0;
    while within(SERVICE_TIMEOUT, publisher.send(stored, "key", MESSAGE_BYTES)).await.is_some() {
        stored += 1;
        sleep(Duration::from_secs(1)).await;
    }
    assert!(
        stored * MESSAGE_BYTES as u64 > DISK_BYTES * 2 / 3,
        "a tenant must get its share, but got {stored} messages"
    );
    let route = AnyRoute::new(context, Protocol::Pulsar, "modest/work", 0);
    let write = async {
        route.set_up().await;
        send(&route, dice, 0..8).await;
    };
    within(SERVICE_TIMEOUT, write).await.expect("one tenant must not stop another");
    expect_all(&route, dice, "the topic of another tenant", 0..8).await
}
