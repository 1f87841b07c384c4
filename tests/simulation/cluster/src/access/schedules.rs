//! Checks two users' repeating messages to one queue, when one user loses its grant around a fault of the metadata store.
//!
//! - The message of the revoked user stops, is listed as parked, and stays so across a move of its log.
//! - The other message is not parked, although its permission could not be checked for a while.
//! - The parked message goes on when an administrator resumes it.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_proto_openwire::Map;
use magnetar_proto_openwire::message::MessageFields;
use serde_json::Value;

use super::FAULT_TIME;
use crate::clients::openwire::scheduling::{action, repeating};
use crate::clients::openwire::{Client, Connection, message_to, queue, text_of};
use crate::clients::protocols::DEFAULT_NAMESPACE;
use crate::clients::route::{SERVICE_TIMEOUT, back_off, repeat};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::world::{now, sleep, within};

const QUEUE: &str = "jms-scheduled";
const PERIOD_MS: i64 = 2_000;
/// The texts of the two users' messages.
const OF_KEPT: usize = 1;
const OF_REVOKED: usize = 2;

/// The sends of the revoked user's message, each of which may have scheduled it.
pub(super) struct Scheduled {
    since: Duration,
    attempts: u128,
}

async fn connect(context: &Context) -> Result<Connection, Retry> {
    Client::new(context, DEFAULT_NAMESPACE).connect().await
}

async fn schedule(context: &Context, number: usize) -> Result<(), Retry> {
    connect(context).await?.send(repeating(QUEUE, number, PERIOD_MS, -1)).await
}

pub(super) async fn start(kept: &Context, revoked: &Context, dice: &Dice) -> Scheduled {
    repeat(dice, || schedule(kept, OF_KEPT)).await;
    let mut scheduled = Scheduled { since: now(), attempts: 1 };
    while let Err(retry) = schedule(revoked, OF_REVOKED).await {
        scheduled.attempts += 1;
        back_off(retry, dice).await;
    }
    sleep(dice.millis(0..=5_000)).await;
    scheduled
}

/// The cluster must be healthy.
pub(super) async fn check(context: &Context, dice: &Dice, scheduled: Scheduled, revoked_at: Duration) {
    // A message that has waited during the fault has been retried after this time.
    sleep(context.plan.cluster.lease + 2 * FAULT_TIME).await;
    if dice.percent(50) {
        let unload = format!("persistent/{DEFAULT_NAMESPACE}/__scheduled_messages/unload");
        context.demand("PUT", &unload, &Value::Null).await;
    }
    let run = async {
        let is_parked = list(context).await?;
        assert_eq!(
            is_parked,
            BTreeMap::from([(OF_KEPT, false), (OF_REVOKED, true)]),
            "only one message must be parked"
        );

        let mut connection = connect(context).await?;
        connection.send(message_to(&queue(QUEUE), "0")).await?;
        connection.consume(&queue(QUEUE), 10, None).await?;
        let released = count_until(&mut connection, 0).await? + count_until(&mut connection, OF_KEPT).await?;
        let periods = (revoked_at - scheduled.since).as_millis() / PERIOD_MS as u128;
        let released_max = (periods + 1) * scheduled.attempts;
        assert!(
            released <= released_max,
            "a revoked user's message was released {released} times in {periods} periods"
        );

        connection.send(action("RESUMEALL")).await?;
        count_until(&mut connection, OF_REVOKED).await?;
        connection.send(action("REMOVEALL")).await
    };
    let outcome = within(2 * SERVICE_TIMEOUT, run).await;
    assert!(matches!(outcome, Some(Ok(()))), "scheduled messages must go on, and be resumed: {outcome:?}");
}

/// Returns for each user's message whether it is parked.
async fn list(context: &Context) -> Result<BTreeMap<usize, bool>, Retry> {
    let mut connection = connect(context).await?;
    let replies = connection.create_temporary_queue().await?;
    connection.consume(&replies, 100, None).await?;
    connection.send(MessageFields { reply_to: Some(replies), ..action("BROWSE") }).await?;
    let mut is_parked = BTreeMap::new();
    while is_parked.len() < 2 {
        let listed = connection.receive().await?;
        let properties = listed.properties.clone().and_then(|encoded| Map::decode(encoded).ok());
        let has_reason = properties.is_some_and(|properties| properties.get("MagnetarParked").is_some());
        is_parked.insert(text_of(&listed).parse()?, has_reason);
    }
    Ok(is_parked)
}

/// Receives messages up to the one with the text `last`, and returns how many of the earlier ones were the revoked user's.
async fn count_until(connection: &mut Connection, last: usize) -> Result<u128, Retry> {
    let mut count = 0;
    loop {
        let message = connection.receive().await?;
        connection.acknowledge(&message, None);
        let number: usize = text_of(&message).parse()?;
        if number == last {
            return Ok(count);
        }
        count += u128::from(number == OF_REVOKED);
    }
}
