//! Tests that every reader stops at the topic's readable position, even if the log continues after it.

use magnetar_proto::ids::Position;

use crate::testing::*;
use crate::*;

async fn hold_back(topic: &Handle, readable_max: Option<Position>) {
    let held = topic.run_sync(move |topic| {
        topic.base.readable_max = readable_max;
        topic.subscriptions.wake();
        Ok(())
    });
    held.await.unwrap();
}

#[tokio::test]
async fn entries_behind_the_readable_position_are_not_seen_or_acknowledged_until_it_moves() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut consumer = Peer::new(&topic);
    consumer.join(0, "s", SubscriptionType::Shared, 0).await;
    let sent = Peer::producing(&topic).await.send_all(["0", "1", "2"]).await;
    hold_back(&topic, Some(sent[0])).await;

    topic.flow(consumer.consumer(0), 10);
    assert_eq!(consumer.texts(1).await, ["0"]);
    assert!(consumer.pending().await.is_empty());
    assert_eq!(topic.last_position().await.unwrap(), Some(sent[0]));
    assert_eq!(topic.last_message_id(consumer.consumer(0)).await.unwrap().position, Some(sent[0]));
    assert!(topic.read(sent[1]).await.unwrap().is_none());
    assert!(topic.peek("s", 2).await.unwrap().is_none());
    assert_eq!(topic.backlog("s").await.unwrap().next().await.unwrap().len(), 1);
    let history = topic.history(None).await.unwrap();
    assert_eq!(history.end(), sent[1]);
    assert_eq!(history.read(sent[0], usize::MAX).await.unwrap().len(), 1);
    assert!(history.entry(sent[1]).await.unwrap().is_none());

    topic.ack(consumer.consumer(0), Acks { cumulative: false, entries: whole(&sent[1..]) }, None);
    topic.skip_all("s").await.unwrap();
    hold_back(&topic, None).await;
    assert_eq!(consumer.texts(2).await, ["1", "2"]);
}
