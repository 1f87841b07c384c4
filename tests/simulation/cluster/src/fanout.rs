//! Publishes the same large bodies to several queues during faults, and then empties the queues one after the other. A
//! violated rule panics, which fails the run.
//!
//! - Each queue delivers every confirmed body unchanged, although the bookies have freed those of the earlier queues.
//! - The entries of the last queue have all their replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join;
use serde_json::{Value, json};

use crate::clients::amqp::options::Queue;
use crate::clients::protocols::DEFAULT_NAMESPACE;
use crate::clients::route::{SERVICE_TIMEOUT, back_off};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{Fault, Node, StorageLoss};
use crate::world::{sleep, within};

const EXCHANGE: &str = "amq.fanout";
const MESSAGES: usize = 12;
/// The sizes of the bodies. They are few, so that different bodies have the same size, and the last exceeds a journal segment.
const SIZES: [usize; 6] = [100, 4_000, 4_096, 5_000, 20_000, 70_000];

/// Returns the number of delivered messages, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let names = Vec::from_iter((0..dice.between(2..=5)).map(|number| format!("fanout-{number}")));
    let mut queues = Vec::new();
    for name in &names {
        let queue = Queue { context, dice, namespace: DEFAULT_NAMESPACE, name };
        queue.declare(true, &json!({})).await;
        queue.bind(EXCHANGE).await;
        queues.push(queue);
    }
    let sizes = [(); MESSAGES].map(|()| dice.pick(&SIZES));
    let publish = async {
        let mut publisher = queues[0].publisher(EXCHANGE);
        for (number, size) in (0..).zip(sizes) {
            publisher.send(number, "", size).await;
            sleep(dice.millis(0..=1_000)).await;
        }
    };
    let faults = async {
        for _ in 0..dice.index(4) {
            sleep(dice.millis(0..=3_000)).await;
            disturb(context, dice).await;
        }
    };
    join(publish, faults).await;
    let [_, _, ack_quorum] = context.plan.cluster.quorums;
    if ack_quorum >= 2 && dice.percent(50) {
        damage(context, dice).await;
    }
    while !queues.is_empty() {
        if queues.len() == 1 {
            context.cluster.check_replicas().await.expect("the replicas must match the cluster's report");
        }
        let queue = queues.swap_remove(dice.index(queues.len()));
        // The first unload empties the broker's cache, and the second lets the consumed ledger go.
        unload(queue).await;
        expect_bodies(queue, &sizes).await;
        unload(queue).await;
        // The fault comes before, during or after the bookies' compaction.
        sleep(dice.millis(0..=30_000)).await;
        disturb(context, dice).await;
    }
    format!("messages={}", names.len() * MESSAGES)
}

async fn disturb(context: &Context, dice: &Dice) {
    let cluster = &context.plan.cluster;
    let broker = Node::Broker(dice.index(cluster.brokers));
    let bookie = Node::Bookie(dice.index(cluster.bookies));
    let downtime = dice.millis(0..=2_000);
    let fault = dice.pick(&[
        Fault::Restart { node: bookie },
        Fault::Kill { nodes: vec![bookie], downtime },
        Fault::Kill { nodes: vec![broker], downtime },
        Fault::PowerCut { nodes: (0..cluster.bookies).map(Node::Bookie).collect(), downtime },
    ]);
    context.cluster.inject(&fault).await.expect("no storage is lost");
}

/// Damages one bookie's copy of some bodies, and waits for the repair.
async fn damage(context: &Context, dice: &Dice) {
    let bookie = dice.index(context.plan.cluster.bookies);
    let loss = dice.pick(&[StorageLoss::DeletedLog, StorageLoss::BytesOfLog, StorageLoss::BytesOfJournal]);
    context.cluster.inject(&Fault::LoseStorage { bookie, loss }).await.expect("a loss must be repaired");
}

async fn unload(queue: Queue<'_>) {
    let path = format!("persistent/{}/{}/unload", queue.namespace, queue.name);
    queue.context.demand("PUT", &path, &Value::Null).await;
}

async fn expect_bodies(queue: Queue<'_>, sizes: &[usize]) {
    let mut missing = BTreeSet::from_iter(0..sizes.len());
    let receive = async {
        while !missing.is_empty() {
            if let Err(retry) = consume(queue, sizes, &mut missing).await {
                back_off(retry, queue.dice).await;
            }
        }
    };
    within(2 * SERVICE_TIMEOUT, receive).await;
    assert!(missing.is_empty(), "{} must deliver every confirmed message, but lacks {missing:?}", queue.name);
}

/// Consumes until the queue is empty. The client checks each byte of a body.
async fn consume(queue: Queue<'_>, sizes: &[usize], missing: &mut BTreeSet<usize>) -> Result<(), Retry> {
    let mut consumer = queue.try_consume(0, &json!({})).await?;
    loop {
        // A resent message may follow the last missing one.
        let timeout = if missing.is_empty() { Duration::from_secs(1) } else { SERVICE_TIMEOUT };
        let next = within(timeout, consumer.next()).await.transpose()?;
        let Some(delivered) = next.flatten() else { return Ok(()) };
        let number = delivered.number as usize;
        assert_eq!(delivered.body_bytes, sizes[number], "message {number} must keep its size");
        missing.remove(&number);
        consumer.acknowledge(&delivered);
    }
}
