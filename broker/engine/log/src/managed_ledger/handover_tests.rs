//! Tests the handover of a managed ledger, which takes one transaction by the old owner and one by the new
//! owner.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt;
use magnetar_common::clock::ManualClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op, WatchEvent};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format;
use magnetar_proto_bookkeeper::paths::ledger_path;

use super::test_cluster::{Cluster, NAME, append, payload, read_all};
use super::*;
use crate::cursor::{Cursor, CursorStore};

async fn open_with(cluster: &Cluster, env: MlEnv) -> Result<ManagedLedger, MlError> {
    let found = ManagedLedger::look(&cluster.env, NAME, true).await.unwrap();
    ManagedLedger::open_found(env, NAME, MlConfig::default(), found).await
}

async fn open_to_write(cluster: &Cluster) -> ManagedLedger {
    open_with(cluster, cluster.env.clone()).await.unwrap()
}

async fn record_version(cluster: &Cluster) -> u64 {
    cluster.env.metadata.get(&layout::managed_ledger(NAME)).await.unwrap().unwrap().version.0
}

fn listed(ml: &ManagedLedger) -> BTreeSet<LedgerId> {
    ml.ledgers().iter().map(|(id, _)| id).collect()
}

#[tokio::test]
async fn a_topic_changes_its_owner_by_a_write_of_the_old_one_and_one_of_the_new_one() {
    let cluster = Cluster::start().await;
    let mut first = open_to_write(&cluster).await;
    assert!(first.is_writable());
    let mut positions = append(&mut first, 0..3).await;
    let version = record_version(&cluster).await;
    let of_ledger = cluster.env.metadata.get(&ledger_path(*listed(&first).first().unwrap())).await.unwrap();
    assert_eq!(
        of_ledger.map(|value| value.version.0),
        Some(version),
        "the record is created together with its first ledger"
    );
    let mut changes = cluster.env.metadata.watch(&layout::managed_ledger(NAME));
    first.close().await.unwrap();
    let mut second = open_to_write(&cluster).await;
    assert!(second.is_writable());
    let mut count = 0;
    while let Some(Some(WatchEvent::Changed { .. })) = changes.next().now_or_never() {
        count += 1;
    }
    assert_eq!(count, 2);
    positions.extend(append(&mut second, 3..5).await);
    assert!(positions.is_sorted());
    let expected: Vec<_> =
        positions.iter().enumerate().map(|(number, position)| (*position, payload(number))).collect();
    assert_eq!(read_all(&second).await, expected);
    cluster.stop().await;
}

/// A cursor at the end of a topic points into the newest ledger, which is deleted if it stays empty. A later
/// ledger must therefore have a higher id.
#[tokio::test]
async fn a_reserved_id_is_not_used_after_a_higher_ledger_was_created_and_deleted() {
    let cluster = Cluster::start().await;
    let found = ManagedLedger::look(&cluster.env, NAME, true).await.unwrap();
    let between = open_to_write(&cluster).await;
    let end = between.latest();
    let gone = *listed(&between).first().unwrap();
    between.close().await.unwrap();
    assert!(cluster.ledgers().await.is_empty());
    let mut opened =
        ManagedLedger::open_found(cluster.env.clone(), NAME, MlConfig::default(), found).await.unwrap();
    let position = append(&mut opened, 0..1).await[0];
    assert!(position.ledger_id > gone);
    assert!(!end.covers(position), "the cursor would never deliver the new entry");
    cluster.stop().await;
}

/// An empty ledger is deleted and removed from the list in one transaction, which may happen between the next
/// owner's two reads.
#[tokio::test]
async fn opening_tolerates_a_concurrently_deleted_empty_ledger_but_not_a_missing_one() {
    let cluster = Cluster::start().await;
    let first = open_to_write(&cluster).await;
    let found = ManagedLedger::look(&cluster.env, NAME, true).await.unwrap();
    first.close().await.unwrap();
    let second =
        ManagedLedger::open_found(cluster.env.clone(), NAME, MlConfig::default(), found).await.unwrap();
    assert!(second.is_writable());
    let missing = *listed(&second).first().unwrap();
    cluster.env.ledgers.delete(missing).await.unwrap();
    let Err(error) = open_with(&cluster, cluster.env.clone()).await else {
        panic!("opening must fail because ledger {missing} does not exist")
    };
    assert!(matches!(error, MlError::Ledger(_)), "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_reserved_id_that_is_already_in_use_is_replaced() {
    let cluster = Cluster::start().await;
    let found = ManagedLedger::look(&cluster.env, NAME, true).await.unwrap();
    // The next id is one higher than the id that was reserved for the new ledger.
    let next = cluster.env.ledgers.new_id().await.unwrap();
    let taken = LedgerId(next.0 - 1);
    let options = MlConfig::default().ledger_options("another", None);
    assert!(cluster.env.ledgers.create_as(taken, options).await.unwrap().is_some());
    let mut opened =
        ManagedLedger::open_found(cluster.env.clone(), NAME, MlConfig::default(), found).await.unwrap();
    assert!(append(&mut opened, 0..1).await[0].ledger_id > next);
    cluster.stop().await;
}

#[tokio::test]
async fn a_terminated_topic_is_opened_without_a_ledger_to_write_to() {
    let cluster = Cluster::start().await;
    let mut ended = open_to_write(&cluster).await;
    append(&mut ended, 0..1).await;
    ended.terminate().await.unwrap();
    ended.close().await.unwrap();
    let before = cluster.ledgers().await;
    assert!(!open_to_write(&cluster).await.is_writable());
    assert_eq!(cluster.ledgers().await, before);
    cluster.stop().await;
}

/// Injects a crash before and after each metadata write of an owner that opens the topic, appends to it and
/// closes it.
#[tokio::test]
async fn wherever_an_owner_crashes_every_ledger_is_listed_and_every_listed_one_is_there() {
    let cluster = Cluster::start().await;
    let mut written = 0;
    for (crash, applies) in (0..4).flat_map(|crash| [(crash, false), (crash, true)]) {
        let env = cluster.env_failing_after(crash, applies);
        if let Ok(mut owner) = open_with(&cluster, env).await {
            if applies {
                append(&mut owner, written..written + 2).await;
                written += 2;
            }
            // The result is the same whether or not the close reports an error.
            let _ = owner.close().await;
        }
        let next = cluster.open(MlConfig::default()).await;
        assert_eq!(listed(&next), cluster.ledgers().await, "crash {crash}, applied {applies}");
        assert_eq!(read_all(&next).await.len(), written);
        drop(next);
    }
    assert!(written > 2, "several of the crashing owners appended entries");
    cluster.stop().await;
}

#[tokio::test]
async fn a_fenced_owner_creates_no_ledger() {
    let cluster = Cluster::start().await;
    let mut fenced = cluster.open(MlConfig::default()).await;
    let next = cluster.open(MlConfig::default()).await;
    assert!(matches!(fenced.make_writable().await, Err(MlError::Fenced(_))));
    assert_eq!(cluster.ledgers().await, listed(&next));
    cluster.stop().await;
}

/// An orphaned ledger would keep expired messages on the bookies forever.
#[tokio::test]
async fn a_crash_during_a_trim_leaves_no_ledger_that_the_list_does_not_name() {
    let cluster = Cluster::start().await;
    let mut last = None;
    for number in 0..3 {
        let mut owner = open_to_write(&cluster).await;
        last = append(&mut owner, number..number + 1).await.pop();
        owner.close().await.unwrap();
    }
    let mut changes = cluster.env.metadata.watch(&layout::managed_ledger(NAME));
    let mut owner = open_with(&cluster, cluster.env_failing_after(1, true)).await.unwrap();
    changes.next().await;
    assert_eq!(owner.trim(last.map(MarkDelete::from)), 3);
    // The owner never learns that its write was applied.
    tokio::select! {
        _ = changes.next() => {}
        () = async { loop { owner.next().await; } } => {}
    }
    drop(owner);
    let next = cluster.open(MlConfig::default()).await;
    assert_eq!(cluster.ledgers().await, listed(&next));
    cluster.stop().await;
}

#[tokio::test]
async fn a_ledger_whose_record_was_changed_meanwhile_is_closed_step_by_step() {
    let cluster = Cluster::start().await;
    let mut ml = open_to_write(&cluster).await;
    let positions = append(&mut ml, 0..3).await;
    let key = ledger_path(positions[0].ledger_id);
    let found = cluster.env.metadata.get(&key).await.unwrap().unwrap();
    cluster.env.metadata.put(&key, found.bytes, Expect::Version(found.version)).await.unwrap();
    ml.close().await.unwrap();
    let next = cluster.open(MlConfig::default()).await;
    let states: Vec<LedgerState> = next.ledgers().iter().map(|(_, info)| info.state).collect();
    assert!(matches!(states[..], [LedgerState::Closed { entries: 3, .. }]), "{states:?}");
    cluster.stop().await;
}

/// Two owners must never write identical records. Otherwise the old owner could mistake the new owner's write
/// for its own, and fence the new owner with its next write.
#[tokio::test]
async fn an_owner_with_a_lost_response_does_not_mistake_the_next_owners_write_for_its_own() {
    let cluster = Cluster::start().await;
    let to_read = async |env: MlEnv| {
        let found = ManagedLedger::look(&cluster.env, NAME, false).await.unwrap();
        ManagedLedger::open_found(env, NAME, MlConfig::default(), found).await.unwrap()
    };
    let clock = ManualClock::new();
    let mut old = to_read(MlEnv { clock: clock.clone(), ..cluster.env_failing_after(1, true) }).await;
    let before = record_version(&cluster).await;
    let write = tokio::spawn(async move { old.set_property("a", "b").await });
    while record_version(&cluster).await == before {
        tokio::task::yield_now().await;
    }
    let mut new = to_read(cluster.env.clone()).await;
    let version = record_version(&cluster).await;
    // The write retries after a backoff that may not have started yet, so the clock is advanced repeatedly.
    while !write.is_finished() {
        clock.advance(Duration::from_secs(1));
        tokio::task::yield_now().await;
    }
    let outcome = write.await.unwrap();
    assert!(matches!(outcome, Err(MlError::Fenced(_))), "{outcome:?}");
    assert_eq!(record_version(&cluster).await, version);
    new.set_property("c", "d").await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_fenced_owner_changes_nothing_when_it_closes() {
    let cluster = Cluster::start().await;
    let mut old = open_to_write(&cluster).await;
    append(&mut old, 0..3).await;
    let new = open_to_write(&cluster).await;
    let version = record_version(&cluster).await;
    assert!(old.close().await.is_err());
    assert_eq!(record_version(&cluster).await, version);
    assert_eq!(read_all(&new).await.len(), 3);
    cluster.stop().await;
}

/// Returns conditions that hold until the returned key is deleted, as the ownership of a bundle does.
async fn ownership(cluster: &Cluster) -> (Conditions, &'static str) {
    let key = "/owner";
    let version = cluster.env.metadata.put(key, bytes::Bytes::new(), Expect::Missing).await.unwrap();
    let check = Op::Check { key: key.to_owned(), expect: Expect::Version(version) };
    (Conditions { to_open: vec![check], to_create: None }, key)
}

#[tokio::test]
async fn a_former_owner_that_loads_late_fences_neither_the_ledger_nor_the_cursor_of_the_next_owner() {
    for has_read_early in [true, false] {
        let cluster = Cluster::start().await;
        let env = &cluster.env;
        let config = MlConfig::default();
        let first = open_to_write(&cluster).await;
        let snapshot = Cursor::new(MarkDelete::before(LedgerId(0))).snapshot();
        CursorStore::create(env, &config, NAME, "s", snapshot.clone(), Default::default()).await.unwrap();
        first.close().await.unwrap();
        let (conditions, key) = ownership(&cluster).await;
        let mut found = ManagedLedger::look(env, NAME, true).await.unwrap();
        let listed = CursorStore::list(env, NAME).await.unwrap().pop();

        env.metadata.delete(key, Expect::Any).await.unwrap();
        let mut next = open_to_write(&cluster).await;
        append(&mut next, 0..2).await;
        let (mut cursor, ..) =
            CursorStore::recover(env, &config, NAME, "s", None, next.ledgers()).await.unwrap();
        if !has_read_early {
            found = ManagedLedger::look(env, NAME, true).await.unwrap();
        }
        let late = ManagedLedger::open_if(env.clone(), NAME, config.clone(), found, &conditions).await;
        assert!(late.unwrap().is_none());
        assert!(CursorStore::take_over_if(env, &config, NAME, "s", listed, &conditions).await.is_err());

        let ledger = *self::listed(&next).last().unwrap();
        assert_eq!(env.ledgers.metadata(ledger).await.unwrap().state, metadata_format::LedgerState::Open);
        cursor.persist(snapshot).await.unwrap();
        cluster.stop().await;
    }
}
