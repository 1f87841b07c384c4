//! Tests managed ledgers against three real bookies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use magnetar_common::layout;
use magnetar_common::metadata::Expect;
use magnetar_proto_base::ids::{EntryId, Position};
use magnetar_proto_bookkeeper::paths::ledger_path;

use super::test_cluster::{Cluster, NAME, append, confirmed, payload, read_all, small_ledgers};
use super::test_store::FailingStore;
use super::*;

fn numbered(positions: &[Position]) -> Vec<(Position, bytes::Bytes)> {
    positions.iter().enumerate().map(|(number, position)| (*position, payload(number))).collect()
}

#[tokio::test]
async fn an_owner_that_vanished_loses_no_confirmed_entry() {
    let cluster = Cluster::start().await;
    let mut first = cluster.open(MlConfig::default()).await;
    let mut positions = append(&mut first, 0..50).await;
    drop(first);
    let mut second = cluster.open(MlConfig::default()).await;
    assert_eq!(second.last_confirmed(), positions.last().copied());
    positions.extend(append(&mut second, 50..60).await);
    assert!(positions.is_sorted());
    assert_eq!(read_all(&second).await, numbered(&positions));
    second.close().await.unwrap();
    let third = cluster.open(MlConfig::default()).await;
    assert_eq!(read_all(&third).await, numbered(&positions));
    cluster.stop().await;
}

#[tokio::test]
async fn rollover_keeps_order_and_next_may_be_dropped_at_any_time() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(small_ledgers()).await;
    ml.make_writable().await.unwrap();
    let mut positions = Vec::new();
    let mut last = None;
    for number in 0..300 {
        positions.push(ml.append(payload(number)).unwrap());
        // The future is polled once and dropped. Any work in progress must continue in the next call.
        if let Some(MlEvent::Confirmed { up_to }) = ml.next().now_or_never() {
            assert!(last < Some(up_to), "confirmations ascend");
            last = Some(up_to);
        }
        tokio::task::yield_now().await;
    }
    confirmed(&mut ml, *positions.last().unwrap()).await;
    assert!(ml.ledgers().len() > 1, "the ledger has rolled over");
    assert!(positions.is_sorted_by(|a, b| a < b));
    assert_eq!(read_all(&ml).await, numbered(&positions));
    drop(ml);
    let reopened = cluster.open(small_ledgers()).await;
    assert_eq!(read_all(&reopened).await, numbered(&positions));
    assert_eq!(reopened.stats().entries, 300);
    cluster.stop().await;
}

#[tokio::test]
async fn an_older_owner_gets_nothing_confirmed() {
    let cluster = Cluster::start().await;
    let mut old = cluster.open(MlConfig::default()).await;
    let positions = append(&mut old, 0..5).await;
    let mut idle = cluster.open(MlConfig::default()).await;
    let new = cluster.open(MlConfig::default()).await;
    old.append(payload(99)).unwrap();
    let failed = loop {
        match old.next().await {
            MlEvent::Failed(error) => break error,
            MlEvent::Confirmed { .. } => panic!("an entry was confirmed after the owner was fenced"),
            _ => {}
        }
    };
    assert!(matches!(failed, MlError::Ledger(_)), "{failed}");
    assert_eq!(old.append(payload(100)).unwrap_err().reason, AppendErrorKind::Failed);
    assert!(
        matches!(idle.make_writable().await, Err(MlError::Fenced(_))),
        "a fenced owner must not add a ledger"
    );
    assert_eq!(read_all(&new).await, numbered(&positions));
    cluster.stop().await;
}

#[tokio::test]
async fn a_failed_managed_ledger_can_be_opened_anew() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(MlConfig::default()).await;
    let mut positions = append(&mut ml, 0..5).await;
    drop(cluster.open(MlConfig::default()).await);
    ml.append(payload(99)).unwrap();
    while !matches!(ml.next().await, MlEvent::Failed(_)) {}
    ml = cluster.open(MlConfig::default()).await;
    positions.extend(append(&mut ml, 5..8).await);
    assert_eq!(read_all(&ml).await, numbered(&positions));
    cluster.stop().await;
}

#[tokio::test]
async fn trimmed_ledgers_are_deleted_and_the_rest_stays_readable() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(small_ledgers()).await;
    let mut positions = Vec::new();
    for round in 0..4 {
        positions.extend(append(&mut ml, round * 10..(round + 1) * 10).await);
        while !matches!(ml.next().await, MlEvent::RolledOver { .. }) {}
    }
    let reader = ml.reader();
    let first = ml.ledgers().iter().next().unwrap().0;
    assert_eq!(ml.trim(Some(positions[5].into())), 0, "the first ledger is still needed");
    assert_eq!(ml.trim(Some(positions[25].into())), 2);
    assert_eq!(ml.ledgers().first_position(), Some(positions[20]));
    let read = reader.read(positions[0], 1, 100, positions[39]).await.unwrap();
    assert_eq!(read, [(positions[20], payload(20))]);
    ml.close().await.unwrap();
    assert!(!cluster.ledger_exists(first).await);
    let reopened = cluster.open(small_ledgers()).await;
    assert_eq!(read_all(&reopened).await, numbered(&positions)[20..]);
    cluster.stop().await;
}

/// This happens when the metadata store is restored from a backup that lists ledgers that were trimmed since.
#[tokio::test]
async fn a_listed_ledger_that_no_bookie_stores_is_skipped() {
    let cluster = Cluster::start().await;
    let unknown = cluster.env.ledgers.create(small_ledgers().ledger_options(NAME, None)).await.unwrap().id();
    let mut ml = cluster.open(small_ledgers()).await;
    let positions = append(&mut ml, 0..10).await;
    ml.close().await.unwrap();

    let metadata = &cluster.env.metadata;
    let key = layout::managed_ledger(NAME);
    let stored = metadata.get(&key).await.unwrap().unwrap();
    let mut record = info::Record::decode(NAME, &stored.bytes).unwrap();
    let known = record.list.iter().next().map(|(id, info)| (id, info.clone())).unwrap();
    record.list = LedgerList::new([(unknown, known.1.clone()), known.clone()].into());
    metadata.put(&key, record.encode(), Expect::Any).await.unwrap();
    let closed = metadata.get(&ledger_path(known.0)).await.unwrap().unwrap();
    metadata.put(&ledger_path(unknown), closed.bytes, Expect::Any).await.unwrap();

    let mut ml = cluster.open(small_ledgers()).await;
    assert_eq!(ml.ledgers().len(), 2);
    let first = Position::new(unknown, EntryId(0));
    ml.reader().read(first, 1, 100, positions[9]).await.expect_err("no bookie stores the ledger");
    while ml.ledgers().len() > 1 || !ml.is_at_rest() {
        _ = ml.next().now_or_never();
        tokio::task::yield_now().await;
    }
    assert_eq!(read_all(&ml).await, numbered(&positions));
    assert!(!cluster.ledger_exists(unknown).await);
    cluster.stop().await;
}

/// Without the event, those ledgers would stay until something else triggers a trim.
#[tokio::test]
async fn a_trim_during_a_deletion_reports_trimmable_when_the_deletion_ends() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(small_ledgers()).await;
    let mut positions = Vec::new();
    for round in 0..4 {
        positions.extend(append(&mut ml, round * 10..(round + 1) * 10).await);
        while !matches!(ml.next().await, MlEvent::RolledOver { .. }) {}
    }
    assert_eq!(ml.trim(Some(positions[15].into())), 1);
    assert_eq!(ml.trim(Some(positions[25].into())), 0, "the first deletion is still in progress");
    let reported = async { while !matches!(ml.next().await, MlEvent::Trimmable) {} };
    tokio::time::timeout(std::time::Duration::from_secs(20), reported).await.expect("reported");
    assert_eq!(ml.trim(Some(positions[25].into())), 1);
    cluster.stop().await;
}

/// Ledgers that outlive their topic's record are orphans and would never be deleted.
#[tokio::test]
async fn a_deletion_whose_response_is_lost_leaves_no_ledgers() {
    let cluster = Cluster::start().await;
    let store = Arc::new(FailingStore {
        store: cluster.env.metadata.clone(),
        left: AtomicUsize::new(usize::MAX),
        applies: true,
    });
    let env = MlEnv { metadata: store.clone(), ..cluster.env.clone() };
    let mut ml = ManagedLedger::open(env, NAME, small_ledgers()).await.unwrap();
    append(&mut ml, 0..3).await;
    let ledger = ml.ledgers().iter().next().unwrap().0;
    store.left.store(0, Ordering::Release);
    ml.delete().await.unwrap();
    assert!(!cluster.ledger_exists(ledger).await);
    cluster.stop().await;
}

#[tokio::test]
async fn a_clean_close_leaves_nothing_to_recover_and_no_empty_ledger() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(MlConfig::default()).await;
    ml.make_writable().await.unwrap();
    let empty = ml.ledgers().iter().next().unwrap().0;
    ml.close().await.unwrap();
    assert!(!cluster.ledger_exists(empty).await);
    let mut ml = cluster.open(MlConfig::default()).await;
    assert!(ml.ledgers().is_empty());
    append(&mut ml, 0..3).await;
    ml.close().await.unwrap();
    let ml = cluster.open(MlConfig::default()).await;
    let states: Vec<LedgerState> = ml.ledgers().iter().map(|(_, info)| info.state).collect();
    assert!(matches!(states[..], [LedgerState::Closed { entries: 3, size: 21, .. }]), "{states:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_terminated_topic_rejects_appends_and_keeps_its_properties() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(MlConfig::default()).await;
    ml.set_property(TOPIC_EPOCH_PROPERTY, "7").await.unwrap();
    let positions = append(&mut ml, 0..3).await;
    let unconfirmed = ml.append(payload(3)).unwrap();
    assert_eq!(ml.terminate().await.unwrap(), unconfirmed.into());
    assert_eq!(ml.append(payload(4)).unwrap_err().reason, AppendErrorKind::Terminated);
    drop(ml);
    let mut ml = cluster.open(MlConfig::default()).await;
    assert_eq!(ml.property(TOPIC_EPOCH_PROPERTY), Some("7"));
    assert_eq!(ml.terminated(), Some(unconfirmed.into()));
    assert_eq!(ml.append(payload(4)).unwrap_err().reason, AppendErrorKind::Terminated);
    assert_eq!(read_all(&ml).await.len(), positions.len() + 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_backup_notices_an_append_a_property_and_a_termination_but_not_a_reload() {
    let cluster = Cluster::start().await;
    let metadata = &cluster.env.metadata;
    let digest_after = async |ml: ManagedLedger| {
        ml.close().await.unwrap();
        let record = metadata.get(&layout::managed_ledger(NAME)).await.unwrap().unwrap();
        StoredState::read(metadata, NAME, &record.bytes, &[]).await.unwrap().digest.unwrap()
    };
    let empty = digest_after(cluster.open(MlConfig::default()).await).await;

    let mut ml = cluster.open(MlConfig::default()).await;
    append(&mut ml, 0..3).await;
    let written = digest_after(ml).await;
    assert_ne!(written, empty);
    assert_eq!(digest_after(cluster.open(MlConfig::default()).await).await, written);

    let mut ml = cluster.open(MlConfig::default()).await;
    append(&mut ml, 3..4).await;
    let grown = digest_after(ml).await;
    assert_ne!(grown, written);

    let mut ml = cluster.open(MlConfig::default()).await;
    ml.set_property("team", "billing").await.unwrap();
    let described = digest_after(ml).await;
    assert_ne!(described, grown);

    let mut ml = cluster.open(MlConfig::default()).await;
    ml.terminate().await.unwrap();
    assert_ne!(digest_after(ml).await, described, "a backup must copy a topic again after its termination");
    cluster.stop().await;
}

#[tokio::test]
async fn a_deleted_topic_leaves_neither_record_nor_ledgers() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(small_ledgers()).await;
    append(&mut ml, 0..25).await;
    let ledgers: Vec<_> = ml.ledgers().iter().map(|(id, _)| id).collect();
    ml.delete().await.unwrap();
    assert!(!exists(&cluster.env.metadata, NAME).await.unwrap());
    assert_eq!(cluster.env.metadata.get(&layout::managed_ledger(NAME)).await.unwrap(), None);
    for id in ledgers {
        assert!(!cluster.ledger_exists(id).await);
    }
    cluster.stop().await;
}

/// Returns a configuration that needs more bookies than the cluster has, so that no ledger can be created.
fn without_bookies() -> MlConfig {
    MlConfig { quorums: Quorums { ensemble: 9, write: 3, ack: 2 }, ..MlConfig::default() }
}

/// Deleting the last ledger must not require a successor, because full disks prevent creating one.
#[tokio::test]
async fn consumed_ledgers_are_deleted_without_a_writable_bookie() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(MlConfig::default()).await;
    let positions = append(&mut ml, 0..5).await;
    let last = *positions.last().unwrap();
    drop(ml);
    let mut ml = cluster.open(without_bookies()).await;
    assert_eq!(ml.trim_all(positions[3].into()), 0, "one entry is still needed");
    assert_eq!(ml.trim_all(last.into()), 1);
    ml.settle().await.unwrap();
    ml.close().await.unwrap();
    assert!(!cluster.ledger_exists(last.ledger_id).await);
    let mut ml = cluster.open(MlConfig::default()).await;
    assert_eq!((ml.last_confirmed(), ml.size_bytes()), (Some(last), 0));
    assert_eq!(read_all(&ml).await, []);
    let next = append(&mut ml, 5..6).await;
    assert!(next[0] > last, "positions only increase");
    assert_eq!(ml.ledgers().count_after(last.into()), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_ledger_that_was_consumed_and_left_alone_is_closed_and_the_next_append_has_a_new_one() {
    let cluster = Cluster::start().await;
    let clock = magnetar_common::clock::ManualClock::new();
    let env = MlEnv { clock: clock.clone(), ..cluster.env.clone() };
    let mut ml = ManagedLedger::open(env, NAME, MlConfig::default()).await.unwrap();
    let last = *append(&mut ml, 0..5).await.last().unwrap();
    ml.trim_all(last.into());
    let at = ml.tidy_deadline(Some(last.into()), true).expect("another trim is scheduled");
    clock.advance(at - magnetar_common::clock::Clock::now(&*clock));
    assert_eq!(ml.trim_all(last.into()), 0, "the ledger must be closed first");
    assert_eq!(ml.append(payload(9)).unwrap_err().reason, AppendErrorKind::NotWritable);
    while !matches!(ml.next().await, MlEvent::Trimmable) {}
    assert_eq!(ml.trim_all(last.into()), 1);
    assert!(append(&mut ml, 5..6).await[0] > last);
    assert!(!cluster.ledger_exists(last.ledger_id).await);
    cluster.stop().await;
}

#[tokio::test]
async fn closing_a_topic_deletes_its_consumed_ledger() {
    let cluster = Cluster::start().await;
    for (read, stays) in [(false, true), (true, false)] {
        let mut ml = cluster.open(MlConfig::default()).await;
        let last = *append(&mut ml, 0..5).await.last().unwrap();
        ml.trim(Some(last.into()));
        ml.settle().await.unwrap();
        ml.close_read(Some(last.into()).filter(|_| read), LastLedgerUse::Finished).await.unwrap();
        assert_eq!(cluster.ledger_exists(last.ledger_id).await, stays);
        assert_eq!(cluster.open(MlConfig::default()).await.last_confirmed(), Some(last));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn entries_are_counted_across_a_requested_rollover_and_a_reopening() {
    let cluster = Cluster::start().await;
    let mut ml = cluster.open(MlConfig::default()).await;
    let mut positions = append(&mut ml, 0..3).await;
    ml.roll_over();
    while !matches!(ml.next().await, MlEvent::RolledOver { .. }) {}
    positions.extend(append(&mut ml, 3..5).await);
    assert_ne!(positions[2].ledger_id, positions[3].ledger_id);

    ml.reopen().await.unwrap();
    let found: Vec<_> = (0..5).map(|n| ml.ledgers().nth_after(positions[0].into(), n)).collect();
    let expected: Vec<_> = positions[1..].iter().copied().map(Some).chain([None]).collect();
    assert_eq!(found, expected);
    cluster.stop().await;
}
