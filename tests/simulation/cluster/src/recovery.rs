//! Takes backups during faults, while messages circle through queues with and without transactions. Each backup is then
//! restored beside the live namespace, and must have every message. A violated guarantee panics, which fails the run.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all, join3};
use serde_json::Value;

use crate::clients::Context;
use crate::clients::amqp::numbers::Queues;
use crate::dice::Dice;
use crate::two_sites::{HEALING_TIME, RECOVERY_TIMEOUT, TURBULENCE_TIME, inject_faults};
use crate::world::{now, sleep, within};

const NAMESPACE: &str = "public/default";
const TRANSACTIONAL_RING: [&str; 3] = ["a0", "a1", "a2"];
const PLAIN_RING: [&str; 3] = ["b0", "b1", "b2"];
const MESSAGES: u8 = 12;
const BACKUPS_MAX: usize = 6;

/// Returns the number of restored messages and backups, as text.
pub(crate) async fn run(context: Arc<Context>) -> String {
    let context = &*context;
    let dice = &Dice::new(context.cluster.world.dice.seed());
    let queues = Queues { context, namespace: NAMESPACE, dice };
    context.demand("GET", &format!("namespaces/{NAMESPACE}"), &Value::Null).await;
    sleep(Duration::from_secs(10)).await;
    let mut movers = Vec::new();
    for (ring, in_transactions) in [(TRANSACTIONAL_RING, true), (PLAIN_RING, false)] {
        for (place, name) in ring.into_iter().enumerate() {
            queues.declare(name, 0..if place == 0 { MESSAGES } else { 0 }).await;
            movers.push(queues.move_messages(name, ring[(place + 1) % ring.len()], in_transactions));
        }
    }
    let backups = async {
        let (mut ids, (), ()) =
            join3(back_up(context, dice), inject_faults(context), move_topics(context, dice)).await;
        sleep(HEALING_TIME).await;
        ids.push(id_of(&finished(context, "backups").await));
        ids
    };
    let ids = tokio::select! {
        biased;
        ids = within(3 * RECOVERY_TIMEOUT, backups) => ids.expect("a healthy cluster must create a backup"),
        _ = join_all(movers) => unreachable!("the messages circle for ever"),
    };
    let mut messages = 0;
    for (number, id) in ids.iter().enumerate() {
        let check = check_backup(context, dice, id, format!("public/copy-{number}"));
        messages += within(RECOVERY_TIMEOUT, check).await.expect("a healthy cluster must restore a backup");
    }
    within(RECOVERY_TIMEOUT, check_damage(context, &ids[0]))
        .await
        .expect("a damaged backup must be restored");
    format!("messages={messages} backups={}", ids.len())
}

fn id_of(manifest: &Value) -> String {
    manifest["id"].as_str().expect("a backup has a name").to_owned()
}

/// Repeats a job until it has a result.
async fn finished(context: &Context, path: &str) -> Value {
    loop {
        match context.job(path).await {
            Ok(result) => return result,
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Returns the names of the complete backups that were made during the faults.
async fn back_up(context: &Context, dice: &Dice) -> Vec<String> {
    let end = now() + TURBULENCE_TIME;
    let mut ids = Vec::new();
    while now() < end && ids.len() < BACKUPS_MAX {
        sleep(dice.millis(0..=3_000)).await;
        if let Ok(manifest) = context.job("backups").await
            && manifest["problems"].is_null()
        {
            ids.push(id_of(&manifest));
        }
    }
    ids
}

async fn move_topics(context: &Context, dice: &Dice) {
    for _ in 0..dice.pick(&[0, 3, 10]) {
        let queue = dice.pick(&[TRANSACTIONAL_RING, PLAIN_RING].concat());
        let unload = format!("persistent/{NAMESPACE}/{queue}/unload");
        join(sleep(dice.millis(0..=4_000)), context.demand("PUT", &unload, &Value::Null)).await;
    }
}

/// Returns the number of restored messages.
async fn check_backup(context: &Context, dice: &Dice, id: &str, namespace: String) -> usize {
    let restored =
        finished(context, &format!("backups/restore?id={id}&namespace={NAMESPACE}&as={namespace}")).await;
    assert!(restored["problems"].is_null(), "a complete backup must be restored whole: {restored}");
    sleep(Duration::from_secs(5)).await;
    let copy = Queues { context, namespace: &namespace, dice };
    let all = Vec::from_iter(0..MESSAGES);
    let mut transactional = copy.drain(&TRANSACTIONAL_RING).await;
    transactional.sort_unstable();
    assert_eq!(transactional, all, "backup {id} must have each transaction wholly or not at all");
    let mut plain = copy.drain(&PLAIN_RING).await;
    let count = transactional.len() + plain.len();
    plain.sort_unstable();
    plain.dedup();
    assert_eq!(plain, all, "backup {id} must lose no message of a pipeline");
    count
}

/// Removes the image of one topic, and requires that a restore names that topic and brings the others back.
async fn check_damage(context: &Context, id: &str) {
    let folder = format!("backups/parts/{id}/");
    context.cluster.remove_first_object(|name| {
        name.strip_prefix(&folder).is_some_and(|rest| rest.parse::<u32>().is_ok())
    });
    let restored =
        finished(context, &format!("backups/restore?id={id}&namespace={NAMESPACE}&as=public/damaged")).await;
    let topics = context.demand("GET", "persistent/public/damaged", &Value::Null).await;
    let counts = [&restored["problems"], &topics].map(|list| list.as_array().map_or(0, Vec::len));
    assert_eq!(
        counts,
        [1, 5],
        "a restore must name the damaged topic, and restore the others: {restored} {topics}"
    );
}
