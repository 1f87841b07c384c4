//! Tests which entries a topic keeps cached for its readers by index.

use super::cleaning::{kafka_producer, produce};
use crate::testing::*;
use crate::*;

const ENTRIES: u64 = 20;

async fn read(reader: &mut IndexReader, index: u64) {
    let Read::Entries(entries) = reader.read(index, 1, Isolation::Uncommitted).await.unwrap() else {
        panic!("entry {index} is readable")
    };
    assert_eq!(entries[0].index, index);
}

#[tokio::test]
async fn entries_stay_cached_until_the_slowest_reader_has_passed_them() {
    let world = World::start().await;
    // Only a client with a rack counts the bytes that it reads.
    let ledgers = world.env.managed_ledgers.ledgers.clone();
    ledgers.set_rack("/rack");
    let bytes_read = || ledgers.bytes_read().map(|read| read.in_own_rack + read.in_other_racks).unwrap();
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    let mut fast = topic.index_reader().await.unwrap();
    let mut slow = topic.index_reader().await.unwrap();
    let text = format!("a={}", "x".repeat(20_000));
    let before = bytes_read();
    for index in 0..ENTRIES {
        produce(&mut producer, &[text.as_str()]).await;
        read(&mut fast, index).await;
    }
    for index in 0..ENTRIES {
        read(&mut slow, index).await;
    }
    assert_eq!(bytes_read(), before);

    produce(&mut producer, &[text.as_str()]).await;
    // The topic has released its cache by the time that it takes this request.
    topic.stats().await.unwrap();
    let mut reconnected = topic.index_reader().await.unwrap();
    read(&mut reconnected, ENTRIES - 5).await;
    assert_eq!(bytes_read(), before);
    read(&mut slow, 0).await;
    assert!(bytes_read() > before);
}

#[tokio::test]
async fn entries_stay_cached_for_the_last_of_the_clients_that_one_reader_serves_in_turns() {
    let world = World::start().await;
    let ledgers = world.env.managed_ledgers.ledgers.clone();
    ledgers.set_rack("/rack");
    let bytes_read = || ledgers.bytes_read().map(|read| read.in_own_rack + read.in_other_racks).unwrap();
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    let mut reader = topic.index_reader().await.unwrap();
    let text = format!("a={}", "x".repeat(20_000));
    for _ in 0..ENTRIES {
        produce(&mut producer, &[text.as_str()]).await;
    }
    let before = bytes_read();
    for index in [ENTRIES - 1, ENTRIES / 2, 1, ENTRIES - 1] {
        read(&mut reader, index).await;
    }
    produce(&mut producer, &[text.as_str()]).await;
    topic.stats().await.unwrap();
    read(&mut reader, 1).await;
    assert_eq!(bytes_read(), before);
}
