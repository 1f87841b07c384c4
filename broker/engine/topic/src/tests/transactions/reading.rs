//! Tests that every way to read obeys transactions.

use std::time::Duration;

use super::*;

#[tokio::test]
async fn entries_from_an_open_transaction_on_are_not_seen_or_acknowledged_until_it_ends() {
    let mut stage = Stage::start().await;
    let sent = [stage.write_plain("0").await, stage.write(1, "1").await, stage.write_plain("2").await];
    let topic = &stage.topic;
    let mut consumer = Peer::consuming(&stage.topic, SubscriptionType::Shared).await;
    assert_eq!(consumer.texts(1).await, ["0"]);
    assert_eq!(deliveries(&mut consumer).await, 0);
    assert_eq!(topic.last_position().await.unwrap(), Some(sent[0]));
    assert!(topic.read(sent[1]).await.unwrap().is_none());
    assert!(topic.peek("s", 2).await.unwrap().is_none());
    assert_eq!(topic.backlog("s").await.unwrap().next().await.unwrap().len(), 1);
    let history = topic.history(None).await.unwrap();
    assert_eq!(history.read(sent[0], usize::MAX).await.unwrap().len(), 1);
    assert!(history.entry(sent[1]).await.unwrap().is_none());

    topic.ack(consumer.consumer(0), Acks { cumulative: false, entries: whole(&sent[1..]) }, None);
    stage.end(1, Committed).await;
    assert_eq!(consumer.texts(2).await, ["1", "2"]);
}

#[tokio::test]
async fn no_subscription_type_delivers_or_redelivers_an_aborted_message_and_each_backlog_empties() {
    for kind in KINDS {
        let mut stage = Stage::start().await;
        let mut consumer = Peer::consuming(&stage.topic, kind).await;
        for (number, text) in [(1, "aborted"), (2, "a"), (1, "aborted"), (2, "b"), (3, "aborted")] {
            stage.write(number, text).await;
        }
        for (number, outcome) in [(2, Committed), (3, Aborted), (1, Aborted)] {
            stage.end(number, outcome).await;
        }
        assert_eq!(consumer.texts(2).await, ["a", "b"], "{kind:?}");
        stage.topic.redeliver(consumer.consumer(0), Vec::new(), None);
        let again = consumer.messages(2).await;
        assert_eq!([&again[0].text, &again[1].text], ["a", "b"], "{kind:?}");
        consumer.ack(0, &[again[0].position, again[1].position]).await;
        until("the backlog is empty", async || stage.backlog().await == 0).await;
        assert_eq!(deliveries(&mut consumer).await, 0);
    }
}

#[tokio::test]
async fn the_last_message_is_never_a_marker_or_an_aborted_or_open_entry_also_after_a_load() {
    for is_crash in [false, true] {
        let mut stage = Stage::start().await;
        stage.write(1, "aborted").await;
        stage.end(1, Aborted).await;
        assert!(stage.read_all(false).await.is_empty());
        stage.write(2, "a").await;
        stage.end(2, Committed).await;
        stage.write(3, "aborted").await;
        stage.end(3, Aborted).await;
        stage.write(4, "b").await;
        assert_eq!(stage.read_all(false).await, ["a"]);

        // The log alone must tell the outcomes, because a coordinator forgets them.
        stage.decisions.outcomes.lock().clear();
        stage.reload(is_crash).await;
        assert_eq!(stage.read_all(false).await, ["a"]);
        stage.end(4, Committed).await;
        assert_eq!(stage.read_all(false).await, ["a", "b"]);
    }
}

#[tokio::test]
async fn compaction_lets_no_aborted_or_open_value_or_tombstone_replace_a_committed_one() {
    let mut stage = Stage::start().await;
    for (number, text, outcome) in
        [(1, "old", Committed), (2, "new", Committed), (3, "aborted", Aborted), (4, "", Aborted)]
    {
        stage.write(number, text).await;
        stage.end(number, outcome).await;
    }
    stage.write(5, "open").await;
    stage.topic.compact().await.unwrap();
    until("the compaction ends", async || {
        stage.topic.compaction_status().await.unwrap().status == CompactionState::Success
    })
    .await;
    stage.topic.delete_subscription("s", true).await.unwrap();
    stage.topic.trim().await.unwrap();
    stage.reload(true).await;
    assert_eq!(stage.read_all(true).await, ["new"]);
    stage.end(5, Committed).await;
    assert_eq!(stage.read_all(true).await, ["new", "open"]);
}

#[tokio::test]
async fn an_aborted_entry_stays_hidden_while_a_cache_outlives_its_ledger() {
    let mut stage = Stage::start().await;
    let mut reader = stage.topic.index_reader().await.unwrap();
    let aborted = stage.write(1, "aborted").await;
    stage.end(1, Aborted).await;
    for number in 2..8 {
        stage.write(number, "committed").await;
        stage.end(number, Committed).await;
    }
    stage.topic.compact().await.unwrap();
    stage.topic.delete_subscription("s", true).await.unwrap();
    until("the first ledger is deleted", async || {
        stage.world.clock.advance(Duration::from_secs(1));
        stage.topic.trim().await.unwrap();
        stage
            .topic
            .internal_stats()
            .await
            .unwrap()
            .ledgers
            .iter()
            .all(|ledger| ledger.ledger_id != aborted.ledger_id.0 as i64)
    })
    .await;
    // The next snapshot forgets the aborted entries that no reader can reach.
    stage.write_plain("plain").await;
    stage.world.clock.advance(Duration::from_secs(6));
    stage.write_plain("plain").await;
    let Read::Entries(entries) = reader.read(0, 1 << 20, Isolation::Committed).await.unwrap() else {
        panic!("the compacted topic has entries")
    };
    assert!(entries.iter().all(|entry| !entry.bytes.ends_with(b"aborted")));
}

#[tokio::test]
async fn a_delayed_message_waits_for_its_time_and_for_its_commit() {
    let mut stage = Stage::start().await;
    let mut consumer = Peer::consuming(&stage.topic, SubscriptionType::Shared).await;
    let due = stage.world.env.environment.clock.unix_ms() as i64 + 60_000;
    for (number, text, outcome) in [(1, "aborted", Aborted), (2, "delayed", Committed)] {
        stage.send_in(number, text, MessageMetadata { deliver_at_time: Some(due), ..Default::default() });
        stage.producer.receipt().await;
        stage.end(number, outcome).await;
    }
    stage.write_plain("plain").await;
    assert_eq!(consumer.texts(1).await, ["plain"]);
    stage.world.clock.advance(Duration::from_secs(61));
    assert_eq!(consumer.texts(1).await, ["delayed"]);
    assert_eq!(deliveries(&mut consumer).await, 0);
}

#[tokio::test]
async fn a_subscription_that_starts_at_the_end_receives_the_transactions_that_are_still_open() {
    let mut stage = Stage::start().await;
    stage.write_plain("before").await;
    stage.write(1, "open").await;
    let mut consumer = Peer::new(&stage.topic);
    let subscribe = consumer.subscribe(0, "late", SubscriptionType::Exclusive);
    stage
        .topic
        .subscribe(Subscribe { initial_position: InitialPosition::Latest, ..subscribe })
        .await
        .unwrap();
    stage.topic.flow(consumer.consumer(0), 10);
    stage.end(1, Committed).await;
    assert_eq!(consumer.texts(1).await, ["open"]);
}

#[tokio::test]
async fn a_reader_at_the_tail_needs_no_call_and_gets_what_the_task_would_return() {
    let mut stage = Stage::start().await;
    let mut reader = stage.topic.index_reader().await.unwrap();
    let shown = |read| match read {
        Read::Entries(entries) => (entries[0].index, entries[0].bytes.clone()),
        Read::Gap(_) | Read::Wait(_) => panic!("every index has an entry"),
    };
    for number in 1..40 {
        let outcome = if number % 3 == 0 { Aborted } else { Committed };
        stage.write(number, "in a transaction").await;
        stage.write_plain("plain").await;
        if number % 4 != 1 {
            stage.end(number, outcome).await;
        }
        if number % 4 == 2 {
            stage.end(number - 1, outcome).await;
        }
        if number % 10 == 0 {
            stage.topic.delete_before(reader.bounds().unwrap().stable - 2).await.unwrap();
        }
        stage.topic.stats().await.unwrap();
        let Bounds { start, stable, .. } = reader.bounds().unwrap();
        for index in start..stable {
            let read = reader.read(index, 1, Isolation::Committed).await.unwrap();
            assert_eq!(shown(read), shown(reader.peek(index, 1).await.unwrap()), "index {index}");
        }
        if start > 0 {
            assert!(reader.read(start - 1, 1, Isolation::Committed).await.is_err());
        }
    }
    stage.write_plain("newest").await;
    let delivered = stage.topic.stats().await.unwrap().msg_out_counter;
    let newest = reader.bounds().unwrap().end - 1;
    assert!(futures::FutureExt::now_or_never(reader.read(newest, 1, Isolation::Committed)).is_some());
    assert_eq!(stage.topic.stats().await.unwrap().msg_out_counter, delivered + 1);
}
