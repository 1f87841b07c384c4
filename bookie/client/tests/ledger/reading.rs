//! Tests reads from bookies that are corrupt, outdated or slow.

use crate::cluster::{Cluster, append, confirmed, options, payload, payloads, read_all};
use crate::proxy::{BATCH_READ, READ};
use magnetar_ledger::{LedgerError, LedgerOptions};
use magnetar_proto_base::ids::EntryId;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_replica_is_reported_and_never_returned() {
    let cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    let id = writer.id();
    append(&mut writer, 0..200).await;
    writer.close().await.expect("closed");
    // The test corrupts replicas on the bookie that is read first and on the next one.
    let record = cluster.client.metadata(id).await.expect("metadata");
    let ensemble = record.last_segment().1.to_vec();
    let first = ensemble[usize::try_from(id.0 % 3).expect("small")].clone();
    let second = ensemble[usize::try_from((id.0 + 1) % 3).expect("small")].clone();
    // The original entries must arrive before they are overwritten, because a bookie keeps the later of two
    // writes.
    for bookie in 0..3 {
        while !cluster.holds(bookie, id, 199).await {
            tokio::task::yield_now().await;
        }
    }
    cluster.overwrite(&first, id, 77).await;
    cluster.overwrite(&first, id, 99).await;
    cluster.overwrite(&second, id, 99).await;
    let reader = cluster.client.open(id, b"").await.expect("a reader");
    assert_eq!(read_all(&reader, 199).await, payloads(200));
    let reported = cluster.client.bad_replicas();
    let mut bad: Vec<_> = reported.recent.iter().map(|bad| (bad.entry, bad.bookie.clone())).collect();
    bad.sort();
    let mut expected = vec![
        (Some(EntryId(77)), first.clone()),
        (Some(EntryId(99)), first.clone()),
        (Some(EntryId(99)), second.clone()),
    ];
    expected.sort();
    assert_eq!(bad, expected);
    assert!(reported.total >= 3, "{reported:?}");

    // When no valid replica is left, the read must fail as unreadable, not as a missing entry.
    for bookie in &ensemble {
        cluster.overwrite(bookie, id, 5).await;
    }
    let reader = Cluster::client(&cluster.metadata).await.open(id, b"").await.expect("a reader");
    let error = reader.read(EntryId(5), EntryId(5), 1 << 20).await.err();
    assert!(matches!(error, Some(LedgerError::Unreadable { .. })), "{error:?}");
    assert_eq!(
        reader
            .read(EntryId(0), EntryId(9), 1 << 20)
            .await
            .expect("the entries before the corrupt one are readable")
            .len(),
        5
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_batched_and_fall_back_to_single_reads_on_old_bookies() {
    let cluster = Cluster::start(1).await;
    let proxy = cluster.proxy(0).await;
    let client = Cluster::client(&cluster.metadata).await;
    let one = LedgerOptions { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..options() };
    let mut writer = client.create(one.clone()).await.expect("a ledger");
    append(&mut writer, 0..5_000).await;
    // Creating the ledger already sent reads, which checked that its id and later ids are unused.
    let before = proxy.faults.seen(READ);
    let reader = writer.reader();
    assert_eq!(read_all(&reader, 4_999).await, payloads(5_000));
    let batches = proxy.faults.seen(BATCH_READ);
    let singles = proxy.faults.seen(READ) - before;
    assert!((1..10).contains(&batches) && singles == 0, "{batches} batches, {singles} singles");

    // The bookie learns that these entries are confirmed only from the next entry.
    append(&mut writer, 5_000..5_001).await;
    // An old bookie closes the connection on a batch read. A new client must detect this and fall back to
    // single reads, without affecting its writer, which uses a separate connection.
    proxy.faults.close_on(BATCH_READ);
    let other = Cluster::client(&cluster.metadata).await;
    let mut busy = other.create(one).await.expect("a ledger");
    append(&mut busy, 0..10).await;
    let reader = other.open(writer.id(), b"").await.expect("a reader");
    let last = reader.last_entry().expect("entries");
    assert_eq!(read_all(&reader, last.0).await, payloads(last.0 + 1));
    append(&mut busy, 10..20).await;
    assert_eq!(proxy.faults.seen(BATCH_READ), batches + 1, "the client tries a batch read only once");
    assert!(proxy.faults.seen(READ) > last.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_replica_is_asked_when_the_first_takes_long() {
    let cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    append(&mut writer, 0..100).await;
    let id = writer.id();
    let record = cluster.client.metadata(id).await.expect("metadata");
    let first = record.last_segment().1[usize::try_from(id.0 % 3).expect("small")].clone();
    let proxy = cluster.proxy_before(&first).await;
    let client = Cluster::client(&cluster.metadata).await;
    writer.close().await.expect("closed");
    let reader = client.open(id, b"").await.expect("a reader");
    let read = async |entry: u64| reader.read(EntryId(entry), EntryId(entry), 1).await.expect("an entry");
    // These reads fill the latency histogram and earn the budget for some hedged reads.
    for entry in (0..100).cycle().take(400) {
        read(entry).await;
    }
    let long = Duration::from_secs(3600);
    proxy.faults.delay(READ, long);
    for entry in 0..5 {
        assert_eq!(read(entry).await, [(EntryId(entry), payload(entry))]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_with_a_size_limit_fetches_each_entry_once() {
    let cluster = Cluster::start(1).await;
    let client = Cluster::client(&cluster.metadata).await;
    client.set_rack("/any");
    let one = LedgerOptions { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..options() };
    let mut writer = client.create(one).await.expect("a ledger");
    let stored_bytes = 200 * 30_000;
    for _ in 0..200 {
        writer.append(vec![7; 30_000].into()).expect("open");
    }
    confirmed(&mut writer, 199).await;
    assert_eq!(client.bytes_written().expect("a rack").in_other_racks, stored_bytes);
    for limit in [100_000, 300_000, 1 << 20] {
        let before = client.bytes_read().expect("a rack").in_other_racks;
        let mut next = 0;
        while next < 200 {
            next +=
                writer.reader().read(EntryId(next), EntryId(199), limit).await.expect("entries").len() as u64;
        }
        let read = client.bytes_read().expect("a rack").in_other_racks - before;
        assert!(read <= stored_bytes * 102 / 100, "{read} bytes with a limit of {limit}");
    }
}
