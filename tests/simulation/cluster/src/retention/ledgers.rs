//! Follows the ledgers that hold certain messages of a topic, and requires that they are kept or freed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::StoredLedgers;
use magnetar_common::layout;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::LedgerId;
use serde_json::Value;

use crate::clients::Context;
use crate::clients::route::{Route, Sender};
use crate::dice::Dice;
use crate::world::{now, sleep, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Ledgers<'a> {
    context: &'a Context,
    topic: TopicName,
    ids: BTreeSet<LedgerId>,
    /// The times before the first message was sent, and after the last ledger was closed.
    pub(super) began: Duration,
    pub(super) ended: Duration,
}

impl<'a> Ledgers<'a> {
    /// Sends messages, and unloads their topic, so that their ledgers are closed and get no later message.
    pub(super) async fn write(
        context: &'a Context,
        dice: &Dice,
        route: &impl Route,
        topic: &str,
        numbers: Range<u64>,
    ) -> Ledgers<'a> {
        let name = topic.parse().expect("the topic has a valid name");
        let mut ledgers = Ledgers { context, topic: name, ids: BTreeSet::new(), began: now(), ended: now() };
        let earlier = ledgers.listed().await;
        let mut sender = Sender::new(route, dice);
        for number in numbers {
            sender.send(number).await;
        }
        sender.disconnect();
        context.demand("PUT", &format!("persistent/{topic}/unload"), &Value::Null).await;
        ledgers.ids = &ledgers.listed().await - &earlier;
        ledgers.ended = now();
        ledgers
    }

    /// Returns the closed ledgers with entries that the topic's record lists.
    async fn listed(&self) -> BTreeSet<LedgerId> {
        let name = self.topic.managed_ledger_name();
        let store: SharedMetadata = Arc::new(self.context.cluster.metadata.store.clone());
        let record = store.get(&layout::managed_ledger(&name)).await.expect("the store is in memory");
        let Some(record) = record else { return BTreeSet::new() };
        let stored = StoredLedgers::read(&store, &name, &record.bytes).await.expect("the record is intact");
        stored.list().iter().filter(|(_, info)| info.entries() > Some(0)).map(|(id, _)| id).collect()
    }

    /// Requires that all the ledgers still exist at this time.
    pub(super) async fn expect_kept_at(&self, time: Duration, rule: &str) {
        sleep_until(time).await;
        let missing = &self.ids - &self.listed().await;
        assert!(missing.is_empty(), "{rule}, but {} has deleted the ledgers {missing:?}", self.topic);
    }

    /// Requires that none of the ledgers exists at this time, and returns their number.
    pub(super) async fn expect_freed_by(&self, time: Duration, rule: &str) -> usize {
        loop {
            let left = &self.ids & &self.listed().await;
            if left.is_empty() {
                return self.ids.len();
            }
            assert!(now() < time, "{rule}, but {} still has the ledgers {left:?}", self.topic);
            sleep(POLL_INTERVAL).await;
        }
    }
}
