//! Lets a subscription consume a topic that a Kafka group has yet to read.

use serde_json::{Value, json};

use super::ledgers::Ledgers;
use super::readers::TOLERANCE;
use super::{FREEING_TIME, UNREAD_PERIOD};
use crate::clients::Context;
use crate::clients::kafka::member::stay_subscribed;
use crate::clients::protocols::{AnyRoute, DEFAULT_NAMESPACE, Protocol};
use crate::clients::pulsar::route::PulsarRoute;
use crate::clients::route::back_off;
use crate::dice::Dice;
use crate::world::sleep;

/// The group that never commits. The routes use lower numbers.
const UNCOMMITTED_GROUP: usize = 10;

/// Sends messages in Pulsar's protocol, so that no Kafka client touches the partition, and has a subscription consume them.
async fn write_and_consume<'a>(context: &'a Context, dice: &Dice, partition: &str) -> Ledgers<'a> {
    let subscription = format!("persistent/{partition}/subscription/other");
    context.demand("PUT", &subscription, &Value::Null).await;
    let route = PulsarRoute { context, topic: format!("persistent://{partition}") };
    let ledgers = Ledgers::write(context, dice, &route, partition, 0..4).await;
    context.demand("POST", &format!("{subscription}/skip_all"), &Value::Null).await;
    ledgers
}

/// A stopped group holds its messages beyond the unread period, also in a partition in which it has not committed, and in
/// one that was added later.
pub(super) async fn hold_for_stopped_group(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Kafka, DEFAULT_NAMESPACE, 3);
    let partitions = format!("{}/partitions", route.path());
    context.demand("PUT", &partitions, &json!(2)).await;
    route.add_reader().await;
    context.demand("POST", &partitions, &json!(3)).await;
    let partition = |number| format!("{DEFAULT_NAMESPACE}/{}-partition-{number}", route.name);
    let uncommitted = write_and_consume(context, dice, &partition(1)).await;
    let added = write_and_consume(context, dice, &partition(2)).await;
    let time = added.ended + UNREAD_PERIOD + FREEING_TIME / 2;
    uncommitted.expect_kept_at(time, "a group must hold a partition in which it has not committed").await;
    added.expect_kept_at(time, "a group must hold a partition that was added").await;
    8
}

/// A running group that has not committed yet keeps the messages that a subscription has consumed.
pub(super) async fn keep_for_group_without_commit(context: &Context, dice: &Dice) -> usize {
    let route = AnyRoute::new(context, Protocol::Kafka, DEFAULT_NAMESPACE, 4);
    route.create().await;
    let member = async {
        loop {
            let Err(retry) = stay_subscribed(context, UNCOMMITTED_GROUP, &route.name).await;
            back_off(retry, dice).await;
        }
    };
    let check = async {
        sleep(TOLERANCE).await;
        let ledgers = write_and_consume(context, dice, &route.stored_name()).await;
        let rule = "a running group must keep its messages before its first commit";
        ledgers.expect_kept_at(ledgers.began + UNREAD_PERIOD - TOLERANCE, rule).await;
        4
    };
    tokio::select! {
        biased;
        checked = check => checked,
        never = member => never,
    }
}
