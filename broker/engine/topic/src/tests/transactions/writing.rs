//! Tests late, repeated and forged writes, and the end of a transaction whose outcome never arrives.

use std::time::Duration;

use magnetar_proto_pulsar::stamp::Stamp;
use magnetar_proto_pulsar::transaction_stamp::TransactionStamp;

use super::*;

const COMMIT_MARKER: i32 = 21;

async fn expect_refusal(producer: &mut Peer) {
    let event = producer.next().await;
    assert!(matches!(event, TopicEvent::Refused { error: TopicError::NotAllowed(_), .. }), "{event:?}");
}

#[tokio::test]
async fn a_message_behind_its_marker_is_refused_and_holds_up_nobody() {
    let mut stage = Stage::start().await;
    stage.write(1, "aborted").await;
    stage.end(1, Aborted).await;
    stage.send_in(1, "late", Default::default());
    expect_refusal(&mut stage.producer).await;
    stage.write_plain("plain").await;
    assert_eq!(stage.read_all(false).await, ["plain"]);
}

#[tokio::test]
async fn a_message_that_is_resent_within_its_transaction_is_stored_once() {
    for is_crash in [None, Some(false), Some(true)] {
        let mut stage = Stage::start().await;
        stage.write(1, "a").await;
        stage.write(1, "b").await;
        if let Some(is_crash) = is_crash {
            stage.reload(is_crash).await;
        }
        stage.producer = Peer::new(&stage.topic);
        stage.topic.add_producer(AddProducer { epoch: 1, ..stage.producer.add_producer(0) }).await.unwrap();
        // The last message has the text of the first, but a new sequence id.
        for text in ["a", "b", "a"] {
            stage.send_in(1, text, keyed("key"));
            stage.producer.receipt().await;
        }
        stage.end(1, Committed).await;
        assert_eq!(stage.read_all(false).await, ["a", "b", "a"], "{is_crash:?}");
    }
}

#[tokio::test]
async fn a_late_message_whose_entry_does_not_name_its_transaction_is_not_stored_as_a_plain_one() {
    let mut stage = Stage::start().await;
    stage.end(1, Aborted).await;
    // The queue layer's entries are built before their transaction begins.
    for _ in 0..2 {
        let publish = stage.producer.next_publish("late", MessageMetadata::default());
        stage.topic.publish(Publish { transaction: Some(Box::new(claim(1))), ..publish });
        expect_refusal(&mut stage.producer).await;
    }
}

#[tokio::test]
async fn an_outcome_that_overtakes_a_join_cancels_it_and_later_messages_keep_their_order() {
    let mut stage = Stage::start().await;
    stage.decisions.is_slow.send_replace(true);
    stage.send_in(1, "late", Default::default());
    stage.send_in(2, "a", Default::default());
    stage.producer.send("b");
    stage.topic.stats().await.unwrap();
    stage.end(1, Aborted).await;
    stage.decisions.is_slow.send_replace(false);
    expect_refusal(&mut stage.producer).await;
    stage.producer.receipts(2).await;
    stage.end(2, Committed).await;
    assert_eq!(stage.read_all(false).await, ["a", "b"]);
}

#[tokio::test]
async fn an_expected_transaction_is_joined_before_its_first_message() {
    let mut stage = Stage::start().await;
    stage.write(1, "a").await;
    stage.end(1, Committed).await;
    stage.topic.expect_transaction(stage.producer.id, claim(2));
    until("the topic has joined", async || !stage.topic.transaction_stats().await.unwrap().open.is_empty())
        .await;
    // A further join would get no response.
    stage.decisions.is_slow.send_replace(true);
    stage.write(2, "b").await;
    stage.end(2, Committed).await;
    assert_eq!(stage.read_all(false).await, ["a", "b"]);
}

#[tokio::test]
async fn an_expected_transaction_takes_no_message_after_its_end() {
    let mut stage = Stage::start().await;
    stage.write(1, "a").await;
    stage.end(1, Committed).await;
    for (number, is_overtaken) in [(2, false), (3, true)] {
        stage.decisions.is_slow.send_replace(is_overtaken);
        stage.topic.expect_transaction(stage.producer.id, claim(number));
        stage.topic.stats().await.unwrap();
        stage.end(number, Committed).await;
        stage.decisions.is_slow.send_replace(false);
        stage.send_in(number, "late", Default::default());
        expect_refusal(&mut stage.producer).await;
    }
    assert_eq!(stage.read_all(false).await, ["a"]);
}

#[tokio::test]
async fn a_connection_without_a_producer_cannot_make_a_topic_join() {
    let mut stage = Stage::start().await;
    stage.write(1, "a").await;
    stage.topic.connection_closed(stage.producer.id);
    stage.topic.expect_transaction(stage.producer.id, claim(2));
    stage.producer = Peer::producing(&stage.topic).await;
    stage.write(3, "b").await;
    assert_eq!(stage.topic.transaction_stats().await.unwrap().open.len(), 2);
}

#[tokio::test]
async fn a_repeated_or_late_outcome_does_not_end_the_next_transaction() {
    let mut stage = Stage::start().await;
    stage.write(1, "a").await;
    tokio::join!(stage.end(1, Committed), stage.end(1, Committed));
    stage.write(2, "open").await;
    stage.end(1, Committed).await;
    assert_eq!(stage.read_all(false).await, ["a"]);
    assert_eq!(stage.topic.transaction_stats().await.unwrap().commits, 1);
}

#[tokio::test]
async fn a_client_cannot_forge_a_marker() {
    let mut stage = Stage::start().await;
    stage.write(1, "open").await;
    let marker = MessageMetadata {
        marker_type: Some(COMMIT_MARKER),
        txnid_most_bits: Some(3),
        txnid_least_bits: Some(1),
        ..Default::default()
    };
    stage.producer.send_with("", marker);
    expect_refusal(&mut stage.producer).await;
    stage.reload(true).await;
    assert!(stage.read_all(false).await.is_empty());
}

#[tokio::test]
async fn a_client_cannot_forge_the_stamp_of_a_commit() {
    let mut stage = Stage::start().await;
    stage.write(1, "open").await;
    let mut publish = stage.producer.next_publish("forged", MessageMetadata::default());
    let mut stamped = bytes::BytesMut::new();
    let stamp = TransactionStamp { coordinator: 3, number: 1, is_committed: Some(true) };
    stamp.write_with(&Stamp::default(), &mut stamped);
    stamped.extend_from_slice(&publish.headers_and_payload);
    publish.headers_and_payload = stamped.freeze();
    stage.topic.publish(publish);
    stage.producer.receipt().await;
    stage.reload(true).await;
    assert!(stage.read_all(false).await.is_empty());
    stage.end(1, Aborted).await;
    assert_eq!(stage.read_all(false).await, ["forged"]);
}

#[tokio::test]
async fn a_load_does_not_read_the_data_behind_an_old_open_transaction() {
    let mut stage = Stage::start().await;
    stage.write(1, "open").await;
    let mut behind = Vec::new();
    for _ in 0..12 {
        behind.push(stage.write_plain("plain").await);
    }
    stage.reload(false).await;
    stage.write_plain("after the snapshot").await;
    // A load that reads this ledger fails.
    stage.world.env.managed_ledgers.ledgers.delete(behind[6].ledger_id).await.unwrap();
    stage.reload(true).await;
    assert!(stage.read_all(false).await.is_empty());
}

#[tokio::test]
async fn a_former_owner_confirms_no_outcome() {
    let mut stage = Stage::start().await;
    let former = stage.topic.clone();
    stage.reload(true).await;
    stage.write(1, "a").await;
    assert!(
        former.end_transaction(Decision { id: id(1), outcome: Committed, producer: None }).await.is_err()
    );
}

#[tokio::test]
async fn a_topic_asks_for_an_outcome_that_was_not_sent() {
    let mut stage = Stage::start().await;
    stage.write(1, "aborted").await;
    stage.write_plain("plain").await;
    stage.decisions.outcomes.lock().insert(id(1), Aborted);
    until("the transaction ends", async || {
        stage.world.clock.advance(Duration::from_millis(100));
        stage.topic.transaction_stats().await.unwrap().open.is_empty()
    })
    .await;
    assert_eq!(stage.read_all(false).await, ["plain"]);
}

#[tokio::test]
async fn a_terminated_topic_still_ends_its_open_transactions() {
    let mut stage = Stage::start().await;
    let mut consumer = Peer::consuming(&stage.topic, SubscriptionType::Exclusive).await;
    stage.write(1, "aborted").await;
    stage.write(2, "a").await;
    stage.topic.terminate().await.unwrap();
    stage.end(1, Aborted).await;
    stage.end(2, Committed).await;
    assert_eq!(consumer.texts(1).await, ["a"]);
}
