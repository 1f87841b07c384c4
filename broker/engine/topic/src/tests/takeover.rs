//! Tests that a load takes the cursors over if its conditions hold, and leaves them to their owner otherwise.

use magnetar_broker_log::cursor::{Cursor, CursorStore};
use magnetar_broker_log::managed_ledger::{Conditions, ManagedLedger};
use magnetar_common::metadata::{Expect, Op, Version};
use magnetar_common::topic_name::TopicName;

use crate::testing::*;
use crate::*;

#[tokio::test]
async fn a_load_whose_conditions_fail_leaves_the_cursors_to_their_owner() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..3)).await;
    let _subscriber = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    // No ledger is open after the reload, so only the takeover of the log checks the conditions.
    let topic = world.reload(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let received = consumer.messages(3).await;

    // The first acknowledgement gives the cursor a ledger, so the second load finds one.
    for message in &received[..2] {
        let is_owner = Op::Check { key: "/owner".into(), expect: Expect::Version(Version(1)) };
        let conditions = Conditions { to_open: vec![is_owner], to_create: None };
        let refused = open_if(world.env.clone(), TOPIC.parse().unwrap(), Purpose::Read, conditions).await;
        assert!(matches!(refused, Err(TopicError::NotFound)));
        consumer.ack(0, &[message.position]).await;
    }

    let topic = world.topic().await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(1).await, ["2"]);
}

#[tokio::test]
async fn a_former_owner_cannot_write_a_cursor_that_had_no_ledger_at_the_load() {
    let world = World::start().await;
    let env = &world.env.managed_ledgers;
    let config = &world.env.config;
    let name = TOPIC.parse::<TopicName>().unwrap().managed_ledger_name();
    let log = ManagedLedger::open(env.clone(), &name, config.clone()).await.unwrap();
    let cursor = Cursor::new(log.ledgers().earliest());
    let created = CursorStore::create(env, config, &name, "s", cursor.snapshot(), Default::default()).await;
    let mut former = created.unwrap();

    let _topic = world.topic().await;
    assert!(former.persist(cursor.snapshot()).await.unwrap_err().is_final());
}
