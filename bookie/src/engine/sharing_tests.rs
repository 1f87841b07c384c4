//! Tests that entries with a shared tail are stored once, and survive what any other entry survives.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use magnetar_common::clock::{SharedClock, SystemClock};
use magnetar_common::format_version;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::storage::Storage;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::background::Background;
use super::sharing::share_tails_when_allowed;
use super::{EntryLocation, Lookup};
use crate::entry_log::format::FOOTER_BYTES;
use crate::testing::{
    FANOUT_BYTES, JOURNAL, LEDGERS, Store, content, fanned_out, files, log_bytes, memory, offsets_of_fanout,
    overwrite,
};

const QUEUES: Range<u64> = 1..41;

fn sharing_store() -> (Arc<dyn Storage>, Store) {
    let storage = memory(&[JOURNAL, LEDGERS]);
    let store = Store::open(&storage);
    store.engine.share_tails();
    (storage, store)
}

fn holds(store: &Store, ledgers: Range<u64>, entries: Range<u64>) {
    for ledger in ledgers {
        for entry in entries.clone() {
            assert!(store.read(ledger, entry) == Some(fanned_out(ledger, entry, entry)), "{ledger}:{entry}");
        }
    }
}

fn restarted(store: Store, storage: &Arc<dyn Storage>) -> Store {
    store.engine.abandon();
    Store::open(storage)
}

fn location(store: &Store, ledger: u64, entry: u64) -> EntryLocation {
    let found = store.engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry)));
    let Lookup::OnDisk(location) = found else { panic!("{ledger}:{entry} must be in an entry log") };
    location
}

/// Damages the last stored copy of a message, which is the shared one.
fn damage_tail(storage: &Arc<dyn Storage>, path: &Path, message: u64) {
    let mut bytes = content(storage, path);
    let at = *offsets_of_fanout(&bytes, message).last().unwrap();
    bytes[at] ^= 1;
    overwrite(storage, path, &bytes);
}

fn compact(store: &Store) {
    let mut job = store.engine.begin_compaction(&store.engine.log_ids()).unwrap();
    while store.engine.copy_some(&mut job, 1 << 20).unwrap() > 0 {}
    store.engine.finish_compaction(job).unwrap();
}

#[test]
fn a_fanout_takes_two_copies_in_the_cache_the_journal_and_the_entry_log() {
    let (storage, store) = sharing_store();
    store.fan_out(QUEUES, 0);
    holds(&store, QUEUES, 0..1);
    let cached_bytes = store.engine.lock().cache.active.bytes();
    assert!((2 * FANOUT_BYTES..4 * FANOUT_BYTES).contains(&cached_bytes), "{cached_bytes}");
    let segment = content(&storage, &files(&storage, JOURNAL, "journal-0000000000000001")[0]);
    assert_eq!(offsets_of_fanout(&segment, 0).len(), 2);

    let store = restarted(store, &storage);
    holds(&store, QUEUES, 0..1);
    assert_eq!(store.engine.lock().cache.active.bytes(), cached_bytes);
    store.flush();
    assert!(log_bytes(&storage) < 3 * FANOUT_BYTES as u64);
    holds(&store, QUEUES, 0..1);
    holds(&restarted(store, &storage), QUEUES, 0..1);
}

#[test]
fn each_journal_segment_has_its_own_copy_of_a_tail() {
    let (storage, store) = sharing_store();
    store.fan_out(1..21, 0);
    store.engine.journal.queue.end_segment();
    store.engine.journal.queue.wait_for_segment_end().unwrap();
    store.fan_out(21..41, 0);
    let segment = content(&storage, &files(&storage, JOURNAL, "journal-0000000000000002")[0]);
    assert_eq!(offsets_of_fanout(&segment, 0).len(), 1);
    holds(&restarted(store, &storage), QUEUES, 0..1);
}

#[test]
fn a_damaged_tail_in_the_journal_makes_its_entries_lost_and_never_absent() {
    let (storage, store) = sharing_store();
    store.fan_out(QUEUES, 0);
    store.fan_out(QUEUES, 1);
    store.engine.abandon();
    damage_tail(&storage, &files(&storage, JOURNAL, "journal-0000000000000001")[0], 0);
    let store = Store::open(&storage);
    for ledger in 2..QUEUES.end {
        assert!(matches!(store.engine.turn().lookup(LedgerId(ledger), Some(EntryId(0))), Lookup::Unknown));
    }
    holds(&store, 1..2, 0..1);
    holds(&store, QUEUES, 1..2);
}

#[test]
fn a_damaged_tail_in_an_entry_log_makes_its_entries_unreadable() {
    let (storage, store) = sharing_store();
    store.fan_out(QUEUES, 0);
    store.fan_out(QUEUES, 1);
    store.flush();
    store.engine.abandon();
    damage_tail(&storage, &files(&storage, LEDGERS, ".elog")[0], 0);
    let store = Store::open(&storage);
    for ledger in 2..QUEUES.end {
        assert!(location(&store, ledger, 0).read(1, 0).is_err());
    }
    holds(&store, QUEUES, 1..2);
    let mut scrub = store.engine.begin_scrub(store.engine.log_ids()[0]).unwrap();
    while store.engine.scrub_some(&mut scrub, 1 << 20) > 0 {}
    assert_eq!(store.engine.bad_copies(100).len(), QUEUES.count() - 1);
}

#[test]
fn a_log_without_its_footer_is_rebuilt_with_its_tails() {
    let (storage, store) = sharing_store();
    store.fan_out(QUEUES, 0);
    store.fan_out(QUEUES, 1);
    store.flush();
    store.engine.abandon();
    let path = &files(&storage, LEDGERS, ".elog")[0];
    let bytes = content(&storage, path);
    overwrite(&storage, path, &bytes[..bytes.len() - FOOTER_BYTES]);
    let store = Store::open(&storage);
    holds(&store, QUEUES, 0..2);
    assert!(store.engine.lock().incomplete_logs.is_empty());
}

#[test]
fn a_tail_outlives_its_first_ledger_and_stays_shared_in_a_rewrite() {
    let (storage, store) = sharing_store();
    store.fan_out(QUEUES, 0);
    store.flush();
    store.engine.forget(&[1, 2, 3].map(LedgerId), 1);
    assert_eq!(store.engine.log_spaces()[0].dead, 0, "a tail that is in use is never counted as dead");
    for _ in 0..2 {
        compact(&store);
        assert!(log_bytes(&storage) < 2 * FANOUT_BYTES as u64);
        holds(&store, 4..QUEUES.end, 0..1);
    }
    holds(&restarted(store, &storage), 4..QUEUES.end, 0..1);
}

#[test]
fn the_byte_limit_of_a_read_counts_the_tails() {
    let (_storage, store) = sharing_store();
    for entry in 0..8 {
        store.fan_out(1..4, entry);
    }
    store.flush();
    let location = location(&store, 3, 0);
    let extent = location.extent(8, 7 * FANOUT_BYTES / 2).unwrap();
    assert_eq!(extent.count(), 3);
    assert!(extent.memory() >= 3 * FANOUT_BYTES);
    let expected = Vec::from_iter((0..8).map(|entry| fanned_out(3, entry, entry)));
    assert!(location.read(8, 1 << 20).unwrap() == expected);
}

#[tokio::test]
async fn no_tail_is_shared_until_the_upgrade_is_finalised() {
    let store = Store::open(&memory(&[JOURNAL, LEDGERS]));
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let clock: SharedClock = Arc::new(SystemClock::default());
    let background = Background::new();
    let engines = vec![store.engine.clone()];
    let mut task = Box::pin(share_tails_when_allowed(engines, metadata.clone(), clock, background.stop()));
    assert_eq!(task.as_mut().now_or_never(), None);
    store.fan_out(1..4, 0);
    assert!(!store.engine.lock().cache.active.has_tails());

    format_version::finalize(&metadata).await.unwrap();
    task.await;
    store.fan_out(1..4, 1);
    assert!(store.engine.lock().cache.active.has_tails());
}
