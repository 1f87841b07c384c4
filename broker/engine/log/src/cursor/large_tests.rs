//! Tests cursors with very many holes, which write their changes instead of their whole state.

use std::collections::BTreeMap;

use futures::FutureExt;
use magnetar_common::metadata::Expect;
use magnetar_common::{format_version, layout};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::changes::Record;
use super::*;
use crate::managed_ledger::test_cluster::{Cluster, NAME};
use crate::managed_ledger::{LedgerInfo, LedgerList, LedgerState, MlConfig};

const LEDGER_ENTRIES: u64 = 50_000;

fn at(number: u64) -> Position {
    Position::new(LedgerId(1_000 + number / LEDGER_ENTRIES), EntryId(number % LEDGER_ENTRIES))
}

/// Returns full ledgers, and a cursor that has acknowledged every odd entry of them.
fn alternating(ledgers: u64) -> (LedgerList, Cursor) {
    let closed = LedgerInfo::new(LedgerState::Closed { entries: LEDGER_ENTRIES, size: 1, closed_at_ms: 1 });
    let list = LedgerList::new((0..ledgers).map(|n| (LedgerId(1_000 + n), closed.clone())).collect());
    let mut words = vec![0xaaaa_aaaa_aaaa_aaaa_u64; LEDGER_ENTRIES as usize / 64];
    words.push(0xaaaa);
    let mut snapshot = Cursor::new(list.earliest()).snapshot();
    for (id, _) in list.iter() {
        snapshot.acked.insert_words(id, &words);
    }
    let cursor = Cursor::restore(&snapshot, &list);
    assert_eq!(cursor.backlog(&list), ledgers * LEDGER_ENTRIES / 2);
    (list, cursor)
}

async fn finalised_cluster() -> Cluster {
    let cluster = Cluster::start().await;
    format_version::finalize(&cluster.env.metadata).await.unwrap();
    cluster
}

/// Creates a cursor whose ledger has one whole record.
async fn create(cluster: &Cluster, cursor: &Cursor) -> CursorStore {
    let config = MlConfig::default();
    let start = Cursor::new(cursor.mark_delete()).snapshot();
    let mut store =
        CursorStore::create(&cluster.env, &config, NAME, "s", start, BTreeMap::new()).await.unwrap();
    persist(&mut store, cursor).await;
    store
}

async fn persist(store: &mut CursorStore, cursor: &Cursor) -> usize {
    match store.persist(cursor.snapshot()).await.unwrap() {
        Written::Ledger(bytes) => bytes,
        Written::Head => panic!("a large cursor must be written to its ledger"),
    }
}

async fn recover(cluster: &Cluster, list: &LedgerList) -> (CursorStore, Cursor) {
    let config = MlConfig::default();
    let (store, cursor, _) =
        CursorStore::recover(&cluster.env, &config, NAME, "s", None, list).await.unwrap();
    (store, cursor)
}

/// Returns the state that Pulsar and release 0.3.0 would find, which is that of the ledger's last entry.
async fn last_entry_alone(cluster: &Cluster) -> Snapshot {
    let stored = cluster.env.metadata.get(&layout::cursor(NAME, "s")).await.unwrap().unwrap();
    let ledger = head::Head::decode(&stored.bytes).unwrap().ledger.unwrap();
    let reader = cluster.env.ledgers.recover(ledger, &MlConfig::default().password).await.unwrap();
    let last = reader.last_entry().unwrap();
    codec::decode(&reader.read(last, last, usize::MAX).await.unwrap()[0].1).unwrap()
}

#[test]
fn the_bytes_written_for_an_acknowledgement_do_not_grow_with_the_holes() {
    let limits = ChainLimits::default();
    for ledgers in [4, 40] {
        let (list, mut cursor) = alternating(ledgers);
        let mut record = Record::whole(&cursor.snapshot(), limits);
        let mut whole_records = 0;
        let mut bytes = 0;
        for write in 0..1_500 {
            for number in 0..20 {
                assert!(cursor.ack(at(LEDGER_ENTRIES + 4 * (20 * write + number)), &list));
            }
            let snapshot = cursor.snapshot();
            let changes = record.chain.unwrap().next_record(&snapshot, limits);
            record = changes.unwrap_or_else(|| Record::whole(&snapshot, limits));
            whole_records += usize::from(record.is_whole);
            bytes += record.bytes.len();
        }
        assert!(whole_records > 0, "a chain must end, so that recovery stays short");
        assert!(bytes <= 30_000 * 60, "{bytes} bytes for 30,000 acknowledgements in {ledgers} ledgers");
    }
}

#[test]
fn a_small_cursor_writes_its_changes_only_under_lowered_limits() {
    let (list, _) = alternating(1);
    let mut cursor = Cursor::new(list.earliest());
    for number in 1..=2_000 {
        assert!(cursor.ack(at(2 * number), &list));
    }
    assert!(Record::whole(&cursor.snapshot(), ChainLimits::default()).chain.is_none());

    let limits = ChainLimits { whole_holes_max: 2, counted_bytes_min: 1 };
    let chain = Record::whole(&cursor.snapshot(), limits).chain.unwrap();
    assert!(cursor.ack(at(5_000), &list));
    let snapshot = cursor.snapshot();
    assert!(chain.clone().next_record(&snapshot, limits).is_some());
    assert!(chain.next_record(&snapshot, ChainLimits { counted_bytes_min: 1 << 20, ..limits }).is_none());
}

#[tokio::test]
async fn ten_million_holes_survive_a_crash_and_a_move() {
    let cluster = finalised_cluster().await;
    let (mut list, mut cursor) = alternating(400);
    assert!(codec::encode(&cursor.snapshot()).len() <= 20_000_000 * 2 / 8, "an entry takes at most two bits");
    let mut store = create(&cluster, &cursor).await;
    for round in 0..20 {
        cursor.ack(at(2 * round), &list);
        cursor.ack(at(1_000_000 * round + 500), &list);
        cursor.ack_batch(at(7_000_100 + 2 * (round / 2)), &[1 << (round % 2)], 2, &list);
        if round == 10 {
            list.remove(LedgerId(1_003));
            cursor.forget_deleted(&list);
        }
        assert!(persist(&mut store, &cursor).await < 200);
    }
    store.append_torn(cursor.snapshot()).await;
    drop(store);
    let (mut store, recovered) = recover(&cluster, &list).await;
    assert!(recovered == cursor, "the crash has changed the cursor");

    persist(&mut store, &cursor).await;
    cursor.ack(at(19_999_998), &list);
    store.close(cursor.snapshot(), 7).await.unwrap();
    let head = cluster.env.metadata.get(&layout::cursor(NAME, "s")).await.unwrap().unwrap();
    assert!(head.bytes.len() < 100);
    assert!(recover(&cluster, &list).await.1 == cursor, "the move has changed the cursor");
    cluster.stop().await;
}

#[tokio::test]
async fn every_record_is_whole_before_the_upgrade_is_finalised() {
    let cluster = Cluster::start().await;
    cluster.env.metadata.put("/magnetar/format-version", "5".into(), Expect::Any).await.unwrap();
    let (list, mut cursor) = alternating(2);
    let mut store = create(&cluster, &cursor).await;
    cursor.ack(at(100), &list);
    persist(&mut store, &cursor).await;
    assert!(last_entry_alone(&cluster).await == cursor.snapshot());
    cluster.stop().await;
}

#[tokio::test]
async fn a_closed_cursor_ends_with_a_whole_record_for_pulsar() {
    let cluster = finalised_cluster().await;
    let (list, mut cursor) = alternating(2);
    let mut store = create(&cluster, &cursor).await;
    cursor.ack(at(100), &list);
    assert!(persist(&mut store, &cursor).await < 200);
    store.close(cursor.snapshot(), 7).await.unwrap();
    assert!(last_entry_alone(&cluster).await == cursor.snapshot());
    cluster.stop().await;
}

#[tokio::test]
async fn a_cancelled_write_does_not_break_the_chain() {
    let cluster = finalised_cluster().await;
    let (list, mut cursor) = alternating(2);
    let mut store = create(&cluster, &cursor).await;
    for number in [100, 200, 300, 400] {
        cursor.ack(at(number), &list);
        if number == 200 {
            assert!(store.persist(cursor.snapshot()).now_or_never().is_none());
        } else {
            assert_eq!(persist(&mut store, &cursor).await < 200, number != 300);
        }
    }
    drop(store);
    assert!(recover(&cluster, &list).await.1 == cursor);
    cluster.stop().await;
}

#[test]
fn a_chain_with_a_gap_is_corrupt() {
    let (_, cursor) = alternating(1);
    let state = cursor.snapshot();
    let second = changes::encode(&state, &state, 2);
    assert!(changes::replay(&codec::encode(&state), std::slice::from_ref(&second)).is_err());
    assert!(changes::replay(&second, &[]).is_err());
}
