//! Tests the commands of Pulsar 5 clients, which treat every topic as a set of segments.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_metadata::namespace::PartitionedTopicMetadata;
use magnetar_broker_metadata::scalable::Step;
use magnetar_broker_scalable as controller;
use magnetar_common::metadata::Expect;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, ScalableConsumerType, ServerError};

use super::peer::{Peer, TestService};

async fn partitioned(fixture: &TestService, topic: &str, partitions: u32) {
    let record = PartitionedTopicMetadata { partitions, ..Default::default() };
    let topic = topic.parse().expect("a topic name");
    fixture.service.store.create_partitioned(&topic, &record, 100).await.expect("created");
}

async fn grow(fixture: &TestService, topic: &str, partitions: u32) {
    let topic = topic.parse().expect("a topic name");
    fixture.service.store.grow_partitions(&topic, partitions, 100).await.expect("grown");
}

fn open(session_id: u64, topic: &str) -> api::CommandScalableTopicLookup {
    api::CommandScalableTopicLookup { session_id, topic: topic.into(), create_if_missing: None }
}

async fn update(peer: &mut Peer) -> api::CommandScalableTopicUpdate {
    match peer.receive().await {
        Some(Command::ScalableTopicUpdate(update)) => *update,
        other => panic!("expected a layout, got {other:?}"),
    }
}

/// Receives a layout update, and returns the topic name of each segment.
async fn segments(peer: &mut Peer, session_id: u64) -> Vec<String> {
    let update = update(peer).await;
    assert_eq!((update.session_id, update.error), (session_id, None));
    let dag = update.dag.expect("a layout");
    dag.segments.iter().map(|segment| segment.legacy_topic_name().to_owned()).collect()
}

fn named(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| format!("persistent://public/default/{name}")).collect()
}

#[tokio::test]
async fn the_layout_of_a_topic_is_sent_and_resent_when_it_grows() {
    let fixture = TestService::new().await;
    partitioned(&fixture, "p", 2).await;
    let mut peer = fixture.connect().await;
    peer.send(open(1, "plain")).await;
    assert_eq!(segments(&mut peer, 1).await, named(&["plain"]));
    peer.send(open(2, "persistent://public/default/p")).await;
    assert_eq!(segments(&mut peer, 2).await, named(&["p-partition-0", "p-partition-1"]));

    partitioned(&fixture, "other", 3).await;
    grow(&fixture, "p", 3).await;
    let grown = named(&["p-partition-0", "p-partition-1", "p-partition-2"]);
    assert_eq!(segments(&mut peer, 2).await, grown);
    peer.send(api::CommandScalableTopicClose { session_id: 2 }).await;
    peer.is_alive().await;
    grow(&fixture, "p", 4).await;
    peer.send(open(3, "p")).await;
    assert_eq!(segments(&mut peer, 3).await.len(), 4, "the closed session receives no update");
    peer.is_alive().await;
}

/// The admin API creates the new partitions with their subscriptions first, and updates the partition count
/// last.
#[tokio::test]
async fn new_partitions_are_reported_when_the_count_is_updated_after_their_creation() {
    let fixture = TestService::new().await;
    partitioned(&fixture, "p", 1).await;
    let mut peer = fixture.connect().await;
    peer.send(open(1, "p")).await;
    assert_eq!(segments(&mut peer, 1).await, named(&["p-partition-0"]));
    let made = "/managed-ledgers/public/default/persistent/p-partition-1";
    fixture.service.metadata.put(made, Bytes::new(), Expect::Any).await.expect("a put");
    let mut feed =
        fixture.service.feeds.follow(&"public/default".parse().expect("a namespace")).await.expect("a feed");
    while feed.topics().len() < 2 {
        assert!(feed.changed().await);
    }
    peer.is_alive().await;
    grow(&fixture, "p", 2).await;
    // The total is less than the keep-alive interval, so the broker sends no PING.
    for _ in 0..100 {
        fixture.clock.advance(Duration::from_millis(50));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(segments(&mut peer, 1).await, named(&["p-partition-0", "p-partition-1"]));
}

#[tokio::test]
async fn a_topic_without_a_layout_is_rejected_and_the_connection_stays_open() {
    let fixture = TestService::new().await;
    let mut peer = fixture.connect().await;
    let cases = [
        ("topic://no/where/t", ServerError::TopicNotFound),
        ("segment://public/default/t/0000-ffff-0", ServerError::NotAllowedError),
        ("non-persistent://public/default/t", ServerError::NotAllowedError),
        ("t-partition-0", ServerError::TopicNotFound),
        ("no/where/t", ServerError::TopicNotFound),
        ("a/b", ServerError::InvalidTopicName),
    ];
    for (topic, code) in cases {
        peer.send(open(1, topic)).await;
        let refused = update(&mut peer).await;
        assert_eq!((refused.session_id, refused.error(), refused.dag.as_ref()), (1, code, None), "{topic}");
        assert!(!refused.message().is_empty());
    }
    let missing = api::CommandScalableTopicLookup { create_if_missing: Some(false), ..open(2, "t") };
    peer.send(missing).await;
    assert_eq!(update(&mut peer).await.error(), ServerError::TopicNotFound);
    peer.is_alive().await;
}

/// Splits a segment in the metadata store, as another broker's controller would.
async fn split(fixture: &TestService, topic: &str, segment: u64) {
    let store = &fixture.service.store;
    let topic = topic.parse().expect("a topic name");
    let (mut record, version) = store.scalable(&topic).await.expect("read").expect("a record");
    record.layout.apply(record.layout.plan(&[Step::Split(segment)]).expect("a change"), 7);
    store.replace_scalable(&topic, &record, version).await.expect("written");
}

#[tokio::test]
async fn a_scalable_topic_is_created_by_its_first_session_and_found_under_both_names() {
    let fixture = TestService::new().await;
    partitioned(&fixture, "p", 1).await;
    let mut peer = fixture.connect().await;
    peer.send(open(1, "topic://public/default/p")).await;
    assert_eq!(
        segments(&mut peer, 1).await,
        named(&["p-partition-0"]),
        "a regular topic remains a regular topic"
    );
    let topic = "topic://public/default/t";
    peer.send(api::CommandScalableTopicLookup { create_if_missing: Some(false), ..open(2, topic) }).await;
    assert_eq!(update(&mut peer).await.error(), ServerError::TopicNotFound);
    peer.send(open(2, topic)).await;
    assert_eq!(segments(&mut peer, 2).await, [""]);

    split(&fixture, "t", 0).await;
    let received = update(&mut peer).await;
    let dag = received.dag.as_ref().expect("a layout");
    let shape = Vec::from_iter(
        dag.segments.iter().map(|s| (s.state(), s.hash_end, &s.parent_ids[..], &s.child_ids[..])),
    );
    let active = api::SegmentState::Active;
    let sealed = api::SegmentState::Sealed;
    let none = &[][..];
    assert_eq!(
        shape,
        [(sealed, 0xffff, none, &[1, 2][..]), (active, 0x7fff, &[0], none), (active, 0xffff, &[0], none)]
    );
    peer.send(open(2, "t")).await;
    assert_eq!(update(&mut peer).await, received);
}

#[tokio::test]
async fn a_watcher_receives_the_scalable_topics_that_match_its_properties() {
    let fixture = TestService::new().await;
    let name = |local: &str| format!("topic://public/default/{local}");
    let create = async |local: &str, team: &str| {
        let topic = name(local).parse().expect("a topic name");
        let properties = [("team".into(), team.into())];
        controller::create(&fixture.service, &topic, 1, properties.into()).await.expect("created");
    };
    let received = async |peer: &mut Peer| match peer.receive().await {
        Some(Command::WatchScalableTopicsUpdate(update)) => update,
        other => panic!("expected a topic list, got {other:?}"),
    };
    create("a", "x").await;
    create("b", "y").await;
    let mut peer = fixture.connect().await;
    let property_filters = vec![api::KeyValue { key: "team".into(), value: "x".into() }];
    let watch = api::CommandWatchScalableTopics {
        namespace: "public/default".into(),
        property_filters,
        ..Default::default()
    };
    peer.send(watch.clone()).await;
    assert_eq!(received(&mut peer).await.snapshot.expect("a list").topics, [name("a")]);
    create("c", "y").await;
    create("d", "x").await;
    assert_eq!(received(&mut peer).await.diff.expect("a change").added, [name("d")]);
    fixture
        .service
        .metadata
        .delete("/magnetar/scalable-topics/public/default/a", Expect::Any)
        .await
        .expect("deleted");
    assert_eq!(received(&mut peer).await.diff.expect("a change").removed, [name("a")]);
    peer.send(api::CommandWatchScalableTopics { namespace: "no/where".into(), ..watch }).await;
    assert_eq!(received(&mut peer).await.error(), ServerError::TopicNotFound);
}

#[tokio::test]
async fn only_a_broker_may_send_layouts() {
    let fixture = TestService::new().await;
    let mut peer = fixture.connect().await;
    peer.send(api::CommandScalableTopicUpdate { session_id: 1, ..Default::default() }).await;
    peer.closed().await;
}

fn subscribe(consumer_id: u64, topic: &str, name: &str) -> api::CommandScalableTopicSubscribe {
    api::CommandScalableTopicSubscribe {
        request_id: consumer_id,
        topic: topic.into(),
        subscription: "s".into(),
        consumer_name: name.into(),
        consumer_id,
        consumer_type: ScalableConsumerType::Stream as i32,
    }
}

async fn response(peer: &mut Peer) -> api::CommandScalableTopicSubscribeResponse {
    match peer.receive().await {
        Some(Command::ScalableTopicSubscribeResponse(response)) => response,
        other => panic!("expected a subscribe response, got {other:?}"),
    }
}

fn ids(assignment: &api::ScalableConsumerAssignment) -> Vec<u64> {
    assignment.segments.iter().map(|segment| segment.segment_id).collect()
}

/// Joins a consumer group, and returns the new member's segment ids.
async fn joined(peer: &mut Peer, request: api::CommandScalableTopicSubscribe) -> Vec<u64> {
    let request_id = request.request_id;
    peer.send(request).await;
    let response = response(peer).await;
    assert_eq!((response.request_id, response.error), (request_id, None));
    ids(&response.assignment.expect("an assignment"))
}

/// Receives an assignment update, and returns the member's new segment ids.
async fn reassigned(peer: &mut Peer, consumer_id: u64) -> Vec<u64> {
    match peer.receive().await {
        Some(Command::ScalableTopicAssignmentUpdate(update)) => {
            assert_eq!(update.consumer_id, consumer_id);
            ids(&update.assignment)
        }
        other => panic!("expected an assignment, got {other:?}"),
    }
}

#[tokio::test]
async fn consumers_of_a_group_share_the_partitions() {
    let fixture = TestService::new().await;
    partitioned(&fixture, "p", 2).await;
    let mut one = fixture.connect().await;
    let mut two = fixture.connect().await;
    assert_eq!(joined(&mut one, subscribe(1, "p", "a")).await, [0, 1]);
    assert_eq!(joined(&mut two, subscribe(7, "p", "b")).await, [1]);
    assert_eq!(reassigned(&mut one, 1).await, [0]);
    let other_group =
        api::CommandScalableTopicSubscribe { subscription: "t".into(), ..subscribe(8, "p", "b") };
    assert_eq!(joined(&mut two, other_group).await, [0, 1]);

    grow(&fixture, "p", 4).await;
    assert_eq!(reassigned(&mut one, 1).await.len(), 2);
    let mut received = Vec::new();
    for _ in 0..2 {
        match two.receive().await {
            Some(Command::ScalableTopicAssignmentUpdate(update)) => {
                received.push((update.consumer_id, update.assignment.segments.len()));
            }
            other => panic!("expected an assignment, got {other:?}"),
        }
    }
    received.sort_unstable();
    assert_eq!(received, [(7, 2), (8, 4)]);

    two.hang_up().await;
    assert_eq!(reassigned(&mut one, 1).await, [0, 1, 2, 3]);
    one.send(api::CommandScalableTopicUnsubscribe { request_id: 9, consumer_id: 1 }).await;
    assert_eq!(one.receive().await, Some(api::CommandSuccess { request_id: 9, schema: None }.into()));
    let all_left = async {
        while !controller::Scalable::of(&fixture.service).groups.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), all_left)
        .await
        .expect("all members are removed before the timeout");
}

#[tokio::test]
async fn invalid_members_are_rejected_and_the_connection_stays_open() {
    let fixture = TestService::new().await;
    let mut peer = fixture.connect().await;
    let cases = [
        (subscribe(1, "topic://public/default/t", "a"), ServerError::TopicNotFound),
        (subscribe(2, "t", ""), ServerError::NotAllowedError),
        (subscribe(3, "t", &"a".repeat(1_025)), ServerError::NotAllowedError),
        (subscribe(4, "no/where/t", "a"), ServerError::TopicNotFound),
    ];
    for (request, code) in cases {
        let id = request.request_id;
        peer.send(request).await;
        let refused = response(&mut peer).await;
        assert_eq!((refused.request_id, refused.error(), refused.assignment.as_ref()), (id, code, None));
    }
    for id in 10..1_010 {
        joined(&mut peer, subscribe(id, &format!("t{id}"), "a")).await;
    }
    peer.send(subscribe(1_010, "t", "a")).await;
    assert_eq!(response(&mut peer).await.error(), ServerError::NotAllowedError);
    // An id may be reused at the limit.
    assert_eq!(joined(&mut peer, subscribe(10, "t10", "a")).await, [0]);
    peer.is_alive().await;
}
