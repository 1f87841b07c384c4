//! Tests durable cursors against three real bookies.

use std::collections::BTreeMap;

use futures::FutureExt;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::*;
use crate::managed_ledger::test_cluster::{Cluster, NAME, append, small_ledgers};
use crate::managed_ledger::{LedgerInfo, LedgerList, LedgerState, MlConfig, Quorums, SharedSetting};

fn properties() -> BTreeMap<String, String> {
    BTreeMap::from([("key".to_owned(), "value".to_owned())])
}

async fn create(cluster: &Cluster, cursor: &Cursor) -> CursorStore {
    let config = MlConfig::default();
    CursorStore::create(&cluster.env, &config, NAME, "sub/1", cursor.snapshot(), properties()).await.unwrap()
}

async fn recover(cluster: &Cluster, list: &LedgerList) -> (CursorStore, Cursor) {
    let recovered = CursorStore::recover(&cluster.env, &MlConfig::default(), NAME, "sub/1", None, list).await;
    let (store, cursor, kept) = recovered.unwrap();
    assert_eq!(kept, properties());
    (store, cursor)
}

async fn names(cluster: &Cluster) -> Vec<String> {
    let found = CursorStore::list(&cluster.env, NAME).await.unwrap();
    found.into_iter().map(|cursor| cursor.name).collect()
}

/// Creates a topic with thirty entries in several ledgers.
async fn topic(cluster: &Cluster) -> (LedgerList, Vec<Position>) {
    let mut ml = cluster.open(small_ledgers()).await;
    let positions = append(&mut ml, 0..30).await;
    let list = ml.ledgers().clone();
    ml.close().await.unwrap();
    (list, positions)
}

#[tokio::test]
async fn a_cursor_is_durable_when_it_is_created() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let cursor = Cursor::new(positions[3].into());
    drop(create(&cluster, &cursor).await);
    assert_eq!(names(&cluster).await, ["sub/1"]);
    assert_eq!(recover(&cluster, &list).await.1, cursor);
    let config = MlConfig::default();
    let again = CursorStore::create(&cluster.env, &config, NAME, "sub/1", cursor.snapshot(), properties());
    assert!(matches!(again.await, Err(CursorError::Exists(_))));
    cluster.stop().await;
}

#[tokio::test]
async fn a_crash_during_the_switch_to_a_new_cursor_ledger_leaves_no_orphan() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let of_topic = cluster.ledgers().await;
    let config = MlConfig::default();
    let cursor = Cursor::new(positions[3].into());
    for is_deleted in [false, true] {
        // The first transaction creates the cursor and the second its ledger. The switch is never applied.
        let env = cluster.env_failing_after(2, false);
        let created = CursorStore::create(&env, &config, NAME, "sub/1", cursor.snapshot(), properties());
        let mut crashing = created.await.unwrap();
        let mut changes = cluster.env.metadata.watch("/ledgers/");
        tokio::select! {
            () = async { while cluster.ledgers().await == of_topic { changes.next().await; } } => {}
            outcome = crashing.persist(cursor.snapshot()) => panic!("the write ended with {outcome:?}"),
        }
        if !is_deleted {
            assert_eq!(recover(&cluster, &list).await.1, cursor);
            assert_eq!(cluster.ledgers().await, of_topic);
        }
        let found = CursorStore::list(&cluster.env, NAME).await.unwrap().remove(0);
        CursorStore::remove(&cluster.env, &config, NAME, found).await.unwrap();
        assert_eq!(cluster.ledgers().await, of_topic);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn an_owner_that_vanished_loses_no_persisted_acknowledgement() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let mut cursor = Cursor::new(list.earliest());
    let mut store = create(&cluster, &cursor).await;
    for number in [0, 1, 5, 17, 29] {
        assert!(cursor.ack(positions[number], &list));
        cursor.ack_batch(positions[number + 1 - number / 29], &[0b10], 2, &list);
        store.persist(cursor.snapshot()).await.unwrap();
    }
    drop(store);
    let (mut store, mut recovered) = recover(&cluster, &list).await;
    assert_eq!(recovered, cursor);
    recovered.ack_cumulative(positions[20], None, &list);
    store.persist(recovered.snapshot()).await.unwrap();
    drop(store);
    assert_eq!(recover(&cluster, &list).await.1, recovered);
    cluster.stop().await;
}

#[tokio::test]
async fn an_older_owner_makes_nothing_durable() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let mut cursor = Cursor::new(list.earliest());
    let idle = create(&cluster, &cursor).await;
    let mut old = recover(&cluster, &list).await.0;
    old.persist(cursor.snapshot()).await.unwrap();
    let mut new = recover(&cluster, &list).await.0;
    cursor.ack(positions[0], &list);
    assert!(old.persist(cursor.snapshot()).await.unwrap_err().is_final());
    for older in [old, idle] {
        assert!(matches!(older.close(cursor.snapshot(), 7).await, Err(CursorError::Fenced(_))));
    }
    new.persist(Cursor::new(positions[9].into()).snapshot()).await.unwrap();
    assert_eq!(recover(&cluster, &list).await.1.mark_delete(), positions[9].into());
    cluster.stop().await;
}

async fn ledger_of(cluster: &Cluster) -> Option<LedgerId> {
    let key = magnetar_common::layout::cursor(NAME, "sub/1");
    head::Head::decode(&cluster.env.metadata.get(&key).await.unwrap().unwrap().bytes).unwrap().ledger
}

#[tokio::test]
async fn a_cursors_ledger_is_there_exactly_as_long_as_the_head_names_it() {
    for applied in [false, true] {
        let cluster = Cluster::start().await;
        let (list, positions) = topic(&cluster).await;
        let env = cluster.env_failing_after(3, applied);
        let config = MlConfig::default();
        let mut cursor = Cursor::new(list.earliest());
        let created = CursorStore::create(&env, &config, NAME, "sub/1", cursor.snapshot(), properties());
        let mut store = created.await.unwrap();
        cursor.ack(positions[4], &list);
        store.persist(cursor.snapshot()).await.unwrap();
        let used = ledger_of(&cluster).await.expect("a ledger");
        // The close would retry, but the future is dropped as if the owner had crashed.
        assert!(store.close(cursor.snapshot(), 7).now_or_never().is_none());
        assert_eq!(ledger_of(&cluster).await, Some(used).filter(|_| !applied));
        assert_eq!(cluster.ledger_exists(used).await, !applied);
        assert_eq!(recover(&cluster, &list).await.1, cursor);
        assert!(!cluster.ledger_exists(used).await);
        cluster.stop().await;
    }
}

#[tokio::test]
async fn a_cursor_closes_although_its_ledger_is_gone() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let mut cursor = Cursor::new(list.earliest());
    let mut store = create(&cluster, &cursor).await;
    cursor.ack(positions[4], &list);
    store.persist(cursor.snapshot()).await.unwrap();
    cluster.env.ledgers.delete(ledger_of(&cluster).await.expect("a ledger")).await.unwrap();
    store.close(cursor.snapshot(), 7).await.unwrap();
    assert_eq!(ledger_of(&cluster).await, None);
    assert_eq!(recover(&cluster, &list).await.1, cursor);
    cluster.stop().await;
}

#[tokio::test]
async fn a_clean_close_folds_a_small_state_into_the_head_and_keeps_a_large_one_in_its_ledger() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let mut cursor = Cursor::new(list.earliest());
    let mut store = create(&cluster, &cursor).await;
    cursor.ack(positions[4], &list);
    store.persist(cursor.snapshot()).await.unwrap();
    let used = ledger_of(&cluster).await.expect("a ledger");
    store.close(cursor.snapshot(), 7).await.unwrap();
    assert_eq!(ledger_of(&cluster).await, None);
    assert!(!cluster.ledger_exists(used).await);

    // An Apache broker ignores partly acknowledged batches in the head and would redeliver them, so they must
    // stay in a ledger.
    let (store, mut cursor) = recover(&cluster, &list).await;
    cursor.ack_batch(positions[6], &[0b10], 2, &list);
    store.close(cursor.snapshot(), 7).await.unwrap();
    assert!(ledger_of(&cluster).await.is_some());
    assert_eq!(recover(&cluster, &list).await.1, cursor);

    let (mut store, mut cursor) = recover(&cluster, &list).await;
    cursor.set_properties((0..5000).map(|number| (format!("property {number}"), number)).collect());
    store.persist(cursor.snapshot()).await.unwrap();
    store.close(cursor.snapshot(), 7).await.unwrap();
    assert!(ledger_of(&cluster).await.is_some());
    for _ in 0..2 {
        assert_eq!(recover(&cluster, &list).await.1, cursor);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn an_open_cursor_leaves_a_ledger_whose_ensemble_has_become_too_large() {
    let cluster = Cluster::start().await;
    let (list, _) = topic(&cluster).await;
    let cursor = Cursor::new(list.earliest());
    let mut config = MlConfig { cursor_quorums: SharedSetting::new(None), ..MlConfig::default() };
    let created = CursorStore::create(&cluster.env, &config, NAME, "sub/1", cursor.snapshot(), properties());
    let mut store = created.await.unwrap();
    store.persist(cursor.snapshot()).await.unwrap();
    let wide = ledger_of(&cluster).await.expect("a ledger");

    config.cursor_quorums.set(Some(Quorums { ensemble: 2, write: 2, ack: 2 }));
    assert_eq!(config.ledger_options(NAME, Some("sub/1")).ensemble, 2);
    store.persist(cursor.snapshot()).await.unwrap();
    let narrow = ledger_of(&cluster).await.expect("a ledger");
    assert!(!cluster.ledger_exists(wide).await);
    store.persist(cursor.snapshot()).await.unwrap();
    assert_eq!(ledger_of(&cluster).await, Some(narrow));
    assert_eq!(recover(&cluster, &list).await.1, cursor);
    cluster.stop().await;
}

/// Guards against a deadlock: acknowledgements need writable bookies, and full bookies need acknowledgements
/// to free space.
#[tokio::test]
async fn the_state_is_stored_in_the_head_until_bookies_are_available_again() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let mut cursor = Cursor::new(list.earliest());
    create(&cluster, &cursor).await.persist(cursor.snapshot()).await.unwrap();
    let used = ledger_of(&cluster).await.expect("a ledger");

    let without_bookies =
        MlConfig { quorums: Quorums { ensemble: 9, write: 3, ack: 2 }, ..MlConfig::default() };
    let recovered = CursorStore::recover(&cluster.env, &without_bookies, NAME, "sub/1", None, &list).await;
    let mut store = recovered.unwrap().0;
    for number in [0, 4, 7] {
        cursor.ack(positions[number], &list);
        cursor.ack_batch(positions[number + 1], &[0b10], 2, &list);
        assert_eq!(store.persist(cursor.snapshot()).await.unwrap(), Written::Head);
    }
    assert!(!cluster.ledger_exists(used).await);
    cursor.set_properties((0..5000).map(|number| (format!("property {number}"), number)).collect());
    assert!(
        matches!(store.persist(cursor.snapshot()).await, Err(CursorError::Ledger(_))),
        "a state that is too large for the head needs a ledger"
    );
    cursor.set_properties(Vec::new());
    drop(store);

    let (mut store, recovered) = recover(&cluster, &list).await;
    assert_eq!(recovered, cursor);
    assert!(matches!(store.persist(cursor.snapshot()).await, Ok(Written::Ledger(_))));
    assert!(ledger_of(&cluster).await.is_some());
    assert_eq!(recover(&cluster, &list).await.1, cursor);
    cluster.stop().await;
}

#[tokio::test]
async fn a_busy_cursor_returns_to_the_bookies_after_its_backoff() {
    let mut cluster = Cluster::start().await;
    let (list, _) = topic(&cluster).await;
    let clock = magnetar_common::clock::ManualClock::new();
    cluster.env.clock = clock.clone();
    let cursor = Cursor::new(list.earliest());
    let mut store = create(&cluster, &cursor).await;
    let second = std::time::Duration::from_secs(1);
    clock.advance(second);
    let overdue = std::future::ready(std::time::Duration::ZERO).boxed();
    assert_eq!(store.persist_until_closing(cursor.snapshot(), overdue).await.unwrap(), Written::Head);
    for seconds in 1..20 {
        clock.advance(second);
        let written = store.persist(cursor.snapshot()).await.unwrap();
        assert_eq!(written == Written::Head, seconds < 10, "after {seconds} s");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_deleted_cursor_is_gone_with_its_ledger() {
    let cluster = Cluster::start().await;
    let (list, _) = topic(&cluster).await;
    let cursor = Cursor::new(list.earliest());
    let mut store = create(&cluster, &cursor).await;
    store.persist(cursor.snapshot()).await.unwrap();
    store.delete().await.unwrap();
    assert_eq!(names(&cluster).await, Vec::<String>::new());
    let mut store = create(&cluster, &cursor).await;
    store.persist(cursor.snapshot()).await.unwrap();
    let found = CursorStore::list(&cluster.env, NAME).await.unwrap().remove(0);
    // An owner rewrites the cursor after it was listed.
    store.change_properties(Default::default(), cursor.snapshot()).await.unwrap();
    let config = MlConfig::default();
    let refused = CursorStore::remove(&cluster.env, &config, NAME, found).await;
    assert!(matches!(refused, Err(CursorError::Fenced(_))), "{refused:?}");
    let found = CursorStore::list(&cluster.env, NAME).await.unwrap().remove(0);
    for _ in 0..2 {
        CursorStore::remove(&cluster.env, &config, NAME, found.clone()).await.unwrap();
    }
    assert_eq!(names(&cluster).await, Vec::<String>::new());
    cluster.stop().await;
}

/// Builds a cursor that acknowledged every other one of two million entries, and one message in each of 1,000
/// batches.
fn a_million_holes() -> (LedgerList, Cursor) {
    let state = LedgerState::Closed { entries: 2_000_000, size: 1, closed_at_ms: 1 };
    let list = LedgerList::new(BTreeMap::from([(LedgerId(1_000), LedgerInfo::new(state))]));
    let mut cursor = Cursor::new(list.earliest());
    for number in 0..1_000_000 {
        assert!(cursor.ack(Position::new(LedgerId(1_000), EntryId(2 * number + 1)), &list));
    }
    for number in 0..1_000 {
        let batch = Position::new(LedgerId(1_000), EntryId(2_000 * number));
        assert_eq!(cursor.ack_batch(batch, &[0b10], 2, &list), AckOutcome::Partly { newly: 1 });
    }
    (list, cursor)
}

#[tokio::test]
async fn a_million_holes_survive_twenty_owners_that_vanish() {
    let cluster = Cluster::start().await;
    let (list, mut cursor) = a_million_holes();
    let mut store = create(&cluster, &Cursor::new(list.earliest())).await;
    for owner in 0..20 {
        let batch = Position::new(LedgerId(1_000), EntryId(2_000 * owner + 2));
        cursor.ack_batch(batch, &[0b1], 2, &list);
        cursor.ack(Position::new(LedgerId(1_000), EntryId(2_000 * owner + 4)), &list);
        store.persist(cursor.snapshot()).await.unwrap();
        drop(store);
        let (next, recovered) = recover(&cluster, &list).await;
        assert!(recovered == cursor, "owner {owner} lost an acknowledgement");
        store = next;
    }
    assert_eq!(cursor.individually_acked(), 1_000_020);
    cluster.stop().await;
}

#[tokio::test]
async fn a_state_larger_than_an_entry_survives_and_a_torn_write_is_skipped() {
    let cluster = Cluster::start().await;
    let (list, mut cursor) = a_million_holes();
    for number in 0..90_000 {
        let batch = Position::new(LedgerId(1_000), EntryId(2 * number));
        cursor.ack_batch(batch, &[u64::MAX - 1, 1], 65, &list);
    }
    let mut store = create(&cluster, &Cursor::new(cursor.mark_delete())).await;
    assert!(matches!(store.persist(cursor.snapshot()).await, Ok(Written::Ledger(bytes)) if bytes > 2 << 20));
    drop(store);
    let (mut store, recovered) = recover(&cluster, &list).await;
    assert!(recovered == cursor);
    store.persist(cursor.snapshot()).await.unwrap();
    store.append_torn(cursor.snapshot()).await;
    drop(store);
    let (store, recovered) = recover(&cluster, &list).await;
    assert!(recovered == cursor);
    store.close(recovered.snapshot(), 7).await.unwrap();
    assert!(recover(&cluster, &list).await.1 == cursor);
    cluster.stop().await;
}

#[tokio::test]
async fn a_cursor_that_was_written_after_it_was_listed_is_recovered_as_it_is() {
    let cluster = Cluster::start().await;
    let (list, positions) = topic(&cluster).await;
    let cursor = Cursor::new(positions[3].into());
    let mut store = create(&cluster, &cursor).await;
    let listed = CursorStore::list(&cluster.env, NAME).await.unwrap().pop();
    let later = Cursor::new(positions[9].into());
    store.persist(later.snapshot()).await.unwrap();
    let config = MlConfig::default();
    let recovered = CursorStore::recover(&cluster.env, &config, NAME, "sub/1", listed, &list).await;
    assert_eq!(recovered.unwrap().1, later);
    cluster.stop().await;
}
