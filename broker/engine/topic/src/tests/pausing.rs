use crate::testing::*;
use crate::*;

fn has_delivery(events: &[TopicEvent]) -> bool {
    events.iter().any(|event| matches!(event, TopicEvent::Delivered(_)))
}

#[tokio::test]
async fn a_paused_subscription_gets_nothing_until_it_is_resumed_even_after_a_reload() {
    use SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
    for kind in [Exclusive, Failover, Shared, KeyShared] {
        let world = World::start().await;
        let topic = world.topic().await;
        let mut consumer = Peer::consuming(&topic, kind).await;
        let name = topic.subscriptions().await.unwrap().remove(0);
        topic.set_paused(&name, true).await.unwrap();
        Peer::producing(&topic).await.send_all(numbers(0..5)).await;
        assert!(!has_delivery(&consumer.pending().await), "{kind:?}");
        assert!(topic.why(Some(&name)).await.unwrap().because.starts_with(Why::PAUSED));

        let topic = world.reload(&topic).await;
        let mut consumer = Peer::consuming(&topic, kind).await;
        assert!(!has_delivery(&consumer.pending().await), "{kind:?}");
        topic.set_paused(&name, false).await.unwrap();
        assert_eq!(consumer.texts(5).await, numbers(0..5));
    }
}
