use std::time::Duration;

use magnetar_common::clock::Clock;
use magnetar_proto_pulsar::api;

use crate::policies::{Rate, ResourceGroup, TopicPolicies};
use crate::testing::*;
use crate::*;

const TEN: Rate = Rate { messages: Some(10), bytes: None, period: Duration::from_secs(1) };
/// A time after which a rate of ten per second allows one more message.
const TENTH: Duration = Duration::from_millis(101);

#[tokio::test]
async fn what_is_published_faster_than_policies_allow_is_stored_later_and_in_order() {
    let world = World::start().await;
    let topic = world.topic().await;
    topic.set_policies(TopicPolicies { publish_rate: TEN, ..TopicPolicies::default() });
    let mut peer = Peer::producing(&topic).await;
    for text in &numbers(0..30) {
        peer.send(text);
    }
    let mut positions = peer.receipts(10).await;
    for _ in 0..10 {
        assert!(peer.pending().await.is_empty());
        world.clock.advance(TENTH);
        positions.extend(peer.receipts(1).await);
    }
    assert!(positions.is_sorted());
    // Closing the topic stores the throttled messages without waiting for the rate.
    let topic = world.reload(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(30).await, numbers(0..30));
}

#[tokio::test]
async fn subscriptions_are_sent_at_their_rate_and_at_that_of_all_together() {
    for kind in [SubscriptionType::Exclusive, SubscriptionType::Shared] {
        let world = World::start().await;
        let topic = world.topic().await;
        Peer::producing(&topic).await.send_all(numbers(0..30)).await;
        let each = TopicPolicies { subscription_dispatch_rate: TEN, ..TopicPolicies::default() };
        topic.set_policies(each.clone());
        let mut first = Peer::consuming(&topic, kind).await;
        let mut second = Peer::new(&topic);
        second.join(0, "other", kind, 1_000).await;
        for peer in [&mut first, &mut second] {
            assert_eq!(peer.texts(10).await, numbers(0..10));
            assert!(peer.pending().await.is_empty());
        }
        let both = Rate { messages: Some(1), ..TEN };
        topic.set_policies(TopicPolicies { dispatch_rate: both, ..each });
        // The topic has applied the new policies by the time it responds.
        topic.subscriptions().await.unwrap();
        // The subscriptions take turns, at one message per second.
        let mut came = [0, 0];
        for step in 1..=4 {
            world.clock.advance(Duration::from_millis(1_001));
            while came[0] + came[1] < step {
                tokio::task::yield_now().await;
                came[0] += first.pending().await.len();
                came[1] += second.pending().await.len();
            }
        }
        assert_eq!(came, [2, 2]);
    }
}

#[tokio::test]
async fn a_consumer_subscribes_no_more_often_than_policies_allow() {
    let world = World::start().await;
    let topic = world.topic().await;
    let once = Rate { messages: Some(1), bytes: None, period: Duration::from_secs(60) };
    topic.set_policies(TopicPolicies { subscribe_rate: once, ..TopicPolicies::default() });
    let peer = Peer::new(&topic);
    let subscribe = async |id| topic.subscribe(peer.subscribe(id, "s", SubscriptionType::Shared)).await;
    subscribe(0).await.unwrap();
    subscribe(1).await.expect("a consumer with another name should have its own allowance");
    topic.close_consumer(peer.consumer(0)).await.unwrap();
    let refused = subscribe(0).await;
    assert!(matches!(refused, Err(TopicError::NotAllowed(_))), "{refused:?}");
    world.clock.advance(Duration::from_secs(61));
    subscribe(0).await.unwrap();
}

#[tokio::test]
async fn a_message_larger_than_policies_allow_is_refused_and_the_next_is_not() {
    let world = World::start().await;
    let topic = world.topic().await;
    topic.set_policies(TopicPolicies { message_bytes_max: Some(500), ..TopicPolicies::default() });
    let mut peer = Peer::producing(&topic).await;
    peer.send(&"x".repeat(500));
    let refused = peer.next().await;
    assert!(matches!(refused, TopicEvent::Refused { error: TopicError::TooLarge(_), .. }), "{refused:?}");
    peer.send_all(["fine"]).await;

    let hour = Duration::from_secs(3_600);
    topic.set_policies(TopicPolicies { delay_max: Some(hour), ..TopicPolicies::default() });
    let in_two_hours = world.clock.unix_ms() as i64 + 2 * hour.as_millis() as i64;
    let late = api::MessageMetadata { deliver_at_time: Some(in_two_hours), ..Default::default() };
    peer.send_with("late", late);
    assert!(matches!(peer.next().await, TopicEvent::Refused { .. }));
}

#[tokio::test]
async fn topics_of_a_resource_group_have_its_rates_together() {
    let world = World::start().await;
    let group = ResourceGroup { name: "g".into(), publish: TEN, dispatch: Rate::default() };
    let policies = TopicPolicies { resource_groups: vec![group], ..TopicPolicies::default() };
    let [one, other] = ["persistent://a/b/one", "persistent://c/d/other"];
    let one = world.named(one).await;
    let other = world.named(other).await;
    one.set_policies(policies.clone());
    other.set_policies(policies);
    let mut first = Peer::producing(&one).await;
    let mut second = Peer::producing(&other).await;
    first.send_all(numbers(0..8)).await;
    for text in &numbers(0..8) {
        second.send(text);
    }
    second.receipts(2).await;
    assert!(second.pending().await.is_empty());
    world.clock.advance(TENTH);
    second.receipts(1).await;
    // A topic that leaves the resource group is not limited by its rates.
    other.set_policies(TopicPolicies::default());
    second.receipts(5).await;
}
