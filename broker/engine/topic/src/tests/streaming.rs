//! Tests that runs shared by many subscriptions deliver the same messages that each would get on its own.

use crate::testing::*;
use crate::*;

/// Returns the payload of message `n`. Most are small, and some are too large to be copied.
fn text(n: u32) -> String {
    if n % 7 == 3 { format!("{n:05000}") } else { n.to_string() }
}

fn texts(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(text).collect()
}

#[tokio::test]
async fn subscriptions_that_catch_up_together_each_get_the_whole_backlog() {
    let world = World::start().await;
    let topic = world.topic().await;
    let names = ["first", "second", "late"];
    for name in names {
        Peer::new(&topic).join(0, name, SubscriptionType::Exclusive, 0).await;
    }
    let backlog = Vec::from_iter((0..300).map(|n| format!("{n:020000}")));
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(&backlog).await;
    let topic = world.reload(&topic).await;

    let mut peers = names.map(|_| Peer::new(&topic));
    for (peer, name) in peers.iter().zip(names) {
        peer.join(0, name, SubscriptionType::Exclusive, 1).await;
    }
    let mut received = names.map(|_| Vec::new());
    for (reader, count) in [(0, 120), (1, 40), (0, 180), (1, 260), (2, 300)] {
        topic.flow(peers[reader].consumer(0), count as u32);
        received[reader].extend(peers[reader].texts(count).await);
    }
    assert!(received.iter().all(|texts| *texts == backlog));
}

#[tokio::test]
async fn every_subscription_gets_all_of_it_whatever_the_others_have_done() {
    let world = World::start().await;
    let topic = world.named("persistent://public/default/t-partition-2").await;
    let mut first = Peer::new(&topic);
    let mut second = Peer::new(&topic);
    let mut other = Peer::new(&topic);
    let mut slow = Peer::new(&topic);
    first.join(0, "first", SubscriptionType::Exclusive, 10_000).await;
    second.join(0, "second", SubscriptionType::Exclusive, 10_000).await;
    let subscribe = other.subscribe(300, "other", SubscriptionType::Failover);
    topic.subscribe(Subscribe { consumer_epoch: Some(4), ..subscribe }).await.unwrap();
    topic.flow(other.consumer(300), 10_000);
    slow.join(0, "slow", SubscriptionType::Exclusive, 5).await;
    let mut producer = Peer::producing(&topic).await;

    let positions = producer.send_all(texts(0..300)).await;
    for (peer, epoch) in [(&mut first, None), (&mut second, None), (&mut other, Some(4))] {
        let got = peer.messages(300).await;
        assert_eq!(got.iter().map(|m| m.position).collect::<Vec<_>>(), positions);
        assert_eq!(got.iter().map(|m| m.text.clone()).collect::<Vec<_>>(), texts(0..300));
        assert!(got.iter().all(|m| (m.redeliveries, m.epoch) == (0, epoch) && m.ack_set.is_empty()));
    }
    assert_eq!(slow.texts(5).await, texts(0..5));
    let stats = topic.stats().await.unwrap();
    for name in ["first", "second", "other"] {
        let of = &stats.subscriptions[name];
        assert_eq!((of.msg_out_counter, of.bytes_out_counter), (300, stats.bytes_in_counter), "{name}");
        assert_eq!(of.consumers[0].available_permits, 9_700, "{name}");
    }

    // The four subscriptions differ: one reconnects with holes, one requests redelivery, one has other
    // permits, and one just continues.
    first.ack(0, &[positions[10], positions[12], positions[299]]).await;
    topic.close_consumer(first.consumer(0)).await.unwrap();
    first.join(0, "first", SubscriptionType::Exclusive, 10_000).await;
    topic.redeliver(second.consumer(0), vec![positions[298]], None);
    topic.flow(slow.consumer(0), 100);
    let more = producer.send_all(texts(300..400)).await;
    let left = |acked: &[usize]| -> Vec<_> {
        let all = positions.iter().chain(&more).enumerate();
        all.filter(|(n, _)| !acked.contains(n)).map(|(_, at)| *at).collect()
    };
    let got = first.messages(397).await;
    assert_eq!(got.iter().map(|m| m.position).collect::<Vec<_>>(), left(&[10, 12, 299]));
    let got = second.messages(400).await;
    assert_eq!(got.iter().map(|m| m.position).collect::<Vec<_>>(), left(&[]));
    let counted = got.iter().filter(|m| m.redeliveries > 0).map(|m| (m.position, m.redeliveries));
    assert_eq!(counted.collect::<Vec<_>>(), [(positions[298], 1)]);
    assert_eq!(other.texts(100).await, texts(300..400));
    assert_eq!(slow.texts(100).await, texts(5..105));
    for peer in [&mut first, &mut second, &mut other, &mut slow] {
        assert!(peer.pending().await.is_empty());
    }
}

#[tokio::test]
async fn a_batch_acknowledged_in_part_comes_with_what_is_left_among_others_that_are_whole() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let mut producer = Peer::producing(&topic).await;
    for n in 0..6 {
        producer.send_with(&text(n), batch_of(4));
    }
    let positions = producer.receipts(6).await;
    peer.messages(6).await;
    let part = Acked { position: positions[2], remaining: vec![0b0110], batch_size: Some(4) };
    peer.ack_with(0, Acks { cumulative: false, entries: vec![part] }).await.unwrap();
    topic.redeliver(peer.consumer(0), vec![], None);
    let again = peer.messages(6).await;
    assert_eq!(again.iter().map(|m| m.position).collect::<Vec<_>>(), positions);
    for (n, message) in again.iter().enumerate() {
        let expected: &[u64] = if n == 2 { &[0b0110] } else { &[] };
        assert_eq!(message.ack_set, expected, "{n}");
        // Only the first entry's redelivery count rises, because that entry blocks the others.
        assert_eq!(message.redeliveries, u32::from(n == 0), "{n}");
    }
    let permits = topic.stats().await.unwrap().subscriptions["s"].consumers[0].available_permits;
    assert_eq!(permits, 1_000 - 24 - 22);
}

#[tokio::test]
async fn what_is_too_old_is_not_sent_along_with_its_neighbours() {
    let mut world = World::start().await;
    let ttl = std::time::Duration::from_secs(60);
    let policies = policies::TopicPolicies { message_ttl: Some(ttl), ..Default::default() };
    world.env.policies = std::sync::Arc::new(policies::Fixed(policies));
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let mut producer = Peer::producing(&topic).await;
    for n in 0..20 {
        if n == 5 {
            world.clock.advance(ttl + std::time::Duration::from_secs(1));
        }
        producer.send(&text(n));
        producer.receipts(1).await;
    }
    let mut peer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let expected: Vec<String> = (5..20).map(text).collect();
    assert_eq!(peer.texts(15).await, expected);
    assert!(peer.pending().await.is_empty());
}

#[tokio::test]
async fn a_subscription_that_could_take_nothing_catches_up_and_then_gets_what_comes() {
    use SubscriptionType::*;
    let world = World::start().await;
    let topic = world.named("persistent://public/default/t").await;
    let mut producer = Peer::producing(&topic).await;
    let mut parked = Vec::new();
    for kind in [Exclusive, Failover, Shared, KeyShared] {
        let peer = Peer::new(&topic);
        peer.join(0, kind.name(), kind, 1).await;
        parked.push(peer);
    }
    for n in 0..5 {
        producer.send_all(texts(n..n + 1)).await;
    }
    for peer in &mut parked {
        topic.flow(peer.consumer(0), 100);
        assert_eq!(peer.texts(5).await, texts(0..5));
    }
    producer.send_all(texts(5..6)).await;
    for peer in &mut parked {
        assert_eq!(peer.texts(1).await, texts(5..6));
    }
}
