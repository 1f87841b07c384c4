//! Mirrors a Kafka topic and a group from one cluster into another. The mirror is promoted after the faults, or it fails
//! over during them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use super::{HEALING_TIME, RECOVERY_TIMEOUT, TURBULENCE_TIME, turbulence};
use crate::clients::Context;
use crate::clients::kafka::plain::{Log, Partition, Producer, Record};
use crate::cluster::KAFKA_PORT;
use crate::dice::Dice;
use crate::plan::StepId;
use crate::world::{sleep, within};

const TOPIC: &str = "mirrored";
const PARTITIONS: u32 = 2;
const PARTITIONS_PATH: &str = "persistent/public/default/mirrored/partitions";
const MIRROR_PATH: &str = "mirrors/public/default";
const RATE_PATH: &str = "namespaces/public/default/publishRate";
/// The id of the producers that write to the mirror after its end. Those of the source have their partition's number.
const LOCAL_PRODUCER: StepId = PARTITIONS as StepId;

fn partitions(context: &Context) -> impl Iterator<Item = Partition<'_>> {
    (0..PARTITIONS).map(move |number| Partition { context, topic: TOPIC, number })
}

/// Returns the number of records in the source and of their copies, as text.
pub(crate) async fn run(sites: [Arc<Context>; 2]) -> String {
    let [source, mirror] = [&*sites[0], &*sites[1]];
    let dice = &Dice::new(source.cluster.world.dice.seed());
    within(RECOVERY_TIMEOUT, set_up(source, mirror)).await.expect("the mirror must start");
    let mut producers = Vec::from_iter(
        partitions(source).map(|partition| Producer::new(partition, dice, partition.number as StepId)),
    );
    let mut locals =
        Vec::from_iter(partitions(mirror).map(|partition| Producer::new(partition, dice, LOCAL_PRODUCER)));
    // A throttled mirror lags behind the group in the source.
    if dice.percent(50) {
        mirror.demand("POST", RATE_PATH, &json!({ "publishThrottlingRateInMsg": 2 })).await;
    }
    let fails_over = dice.percent(40);
    let failover = async {
        if fails_over {
            sleep(dice.millis(0..=TURBULENCE_TIME.as_millis() as u64)).await;
            mirror.demand("POST", &format!("{MIRROR_PATH}/failover"), &Value::Null).await;
            join_all(locals.iter_mut().map(Producer::store_a_batch)).await;
        }
    };
    let clients = join_all(producers.iter_mut().map(Producer::run));
    // The repair of a lost bookie prolongs the turbulence, and the clients run until its end.
    let faults_and_recovery = async {
        turbulence(source, mirror, dice).await;
        sleep(RECOVERY_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = faults_and_recovery => panic!("the topic must accept records after a failover"),
        _ = join(clients, failover) => {}
    }
    mirror.demand("DELETE", RATE_PATH, &Value::Null).await;
    sleep(HEALING_TIME).await;
    if !fails_over {
        within(RECOVERY_TIMEOUT, promote(mirror)).await.expect("the mirror must catch up by itself");
    }

    let review = async {
        let mut records = 0;
        let mut copies = 0;
        for (number, (original, copy)) in partitions(source).zip(partitions(mirror)).enumerate() {
            let log = original.read().await;
            assert_present(&producers[number].stored, &log);
            if fails_over {
                assert!(
                    copy.group_offset().await <= original.group_offset().await,
                    "a group must skip no record"
                );
            } else {
                assert_eq!(copy.read().await, log, "a promoted mirror must equal its source");
                assert_eq!(
                    copy.group_offset().await,
                    original.group_offset().await,
                    "a group must keep its offset"
                );
            }
            locals[number].store_a_batch().await;
            let copied = copy.read().await;
            assert_present(&locals[number].stored, &copied);
            records += log.records.len();
            copies += count_copies(&log, &copied, copy.group_offset().await);
        }
        format!("messages={records} copies={copies} failover={fails_over}")
    };
    within(RECOVERY_TIMEOUT, review)
        .await
        .expect("both topics must be readable, and the mirror must accept records")
}

async fn set_up(source: &Context, mirror: &Context) {
    let retention = json!({ "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 });
    for site in [source, mirror] {
        site.demand("POST", "namespaces/public/default/retention", &retention).await;
    }
    source.demand("PUT", PARTITIONS_PATH, &json!(PARTITIONS)).await;
    let servers =
        Vec::from_iter(source.cluster.broker_hosts().map(|host| format!("{}:{KAFKA_PORT}", host.address)));
    mirror.demand("POST", &format!("{MIRROR_PATH}/start"), &json!({ "bootstrapServers": servers })).await;
    while mirror.demand("GET", PARTITIONS_PATH, &Value::Null).await["partitions"] != PARTITIONS {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Repeats the promotion for as long as the mirror refuses it because of its lag.
async fn promote(mirror: &Context) {
    while mirror.demand("POST", &format!("{MIRROR_PATH}/promote"), &Value::Null).await["promotedTopics"]
        .is_null()
    {
        sleep(Duration::from_secs(1)).await;
    }
}

fn assert_present(confirmed: &[Record], log: &Log) {
    let lost = Vec::from_iter(confirmed.iter().filter(|record| !log.records.contains(record)));
    assert!(lost.is_empty(), "confirmed records are missing or have other offsets: {lost:?}");
}

/// Checks that a former mirror has all of the source's records up to some offset, and only its own records after that.
/// Returns the number of copies.
fn count_copies(source: &Log, mirror: &Log, group_offset: Option<i64>) -> usize {
    let is_local = |(_, message): &Record| message.producer == LOCAL_PRODUCER;
    let count = mirror.records.iter().position(is_local).expect("the mirror has a record of its own");
    let (copies, own) = mirror.records.split_at(count);
    let (end, _) = own[0];
    let expected = &source.records[..source.records.partition_point(|(offset, _)| *offset < end)];
    assert_eq!(copies, expected, "the copies must have the source's offsets, without a gap");
    assert!(own.iter().all(is_local), "nothing may be copied after the mirror has ended: {own:?}");
    assert!(
        group_offset <= Some(end),
        "the group's offset {group_offset:?} must not be beyond the copies, which end at {end}"
    );
    count
}
