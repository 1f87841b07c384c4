//! Tests that the short runs of quiet ledgers are merged, and that other runs are not copied.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::rewrite::Compaction;
use crate::engine::Lookup;
use crate::testing::{BODY_BYTES, JOURNAL, LEDGERS, SnapshottingStorage, Store, copy_of, memory};

/// Flushes each entry of the ledgers to another log.
fn trickle(store: &Store, ledgers: Range<u64>, entries: Range<u64>) {
    for entry in entries {
        for ledger in ledgers.clone() {
            store.add(ledger, [entry]);
        }
        store.flush();
    }
}

/// Returns the number of entries copied.
fn complete(store: &Store, mut job: Compaction) -> u64 {
    let bytes = store.engine.copy_some(&mut job, 1 << 30).unwrap();
    store.engine.finish_compaction(job).unwrap();
    bytes / (BODY_BYTES + crate::entry_log::format::ENTRY_HEADER_BYTES) as u64
}

/// Runs a whole sweep, and returns the number of entries that each step has copied.
fn sweep(store: &Store, free_bytes: u64) -> Vec<u64> {
    let mut sweep = store.engine.begin_sweep();
    let mut steps = Vec::new();
    while let Some(job) = store.engine.begin_merge(&mut sweep, &HashSet::new(), free_bytes).unwrap() {
        steps.push(complete(store, job));
    }
    steps
}

fn runs(store: &Store, ledger: u64) -> u64 {
    store.engine.ledger_summary(LedgerId(ledger)).unwrap().runs
}

/// Returns the number of extents of up to 256 KiB that a reader of the ledger's entries loads from the disk.
fn disk_reads(store: &Store, ledger: u64, entries: u64) -> u64 {
    let mut reads = 0;
    let mut next = 0;
    while next < entries {
        let found = store.engine.turn().lookup(LedgerId(ledger), Some(EntryId(next)));
        let Lookup::OnDisk(place) = found else { panic!("entry {next} must be in an entry log") };
        next += place.read(entries, 256 << 10).unwrap().len() as u64;
        reads += 1;
    }
    reads
}

#[test]
fn a_week_of_a_quiet_ledger_has_few_runs_and_takes_few_disk_reads() {
    const ENTRIES: u64 = 7 * 24 * 6;
    let storage = memory(&[JOURNAL, LEDGERS]);
    let store = Store::open(&storage);
    store.add(9, 0..ENTRIES);
    let mut copied = 0;
    for hour in 0..ENTRIES / 6 {
        trickle(&store, 1..2, hour * 6..hour * 6 + 6);
        copied += sweep(&store, u64::MAX).iter().sum::<u64>();
        assert!(runs(&store, 1) <= 6, "{} runs after hour {hour}", runs(&store, 1));
    }
    assert!(copied <= 7 * ENTRIES, "{copied} entries were copied");
    assert!(disk_reads(&store, 1, ENTRIES) <= 2 * disk_reads(&store, 9, ENTRIES));
    let before = runs(&store, 1);
    store.engine.abandon();
    let again = Store::open(&storage);
    assert_eq!(runs(&again, 1), before);
    again.holds(1, 0..ENTRIES);
}

#[test]
fn long_runs_and_entries_between_gaps_are_not_copied() {
    let store = Store::open(&memory(&[JOURNAL, LEDGERS]));
    for flush in 0..8 {
        store.add(1, flush * 5..flush * 5 + 5);
        store.add(2, [flush * 2]);
        store.add(3, [flush]);
        store.flush();
    }
    assert_eq!(sweep(&store, u64::MAX), [8]);
    assert_eq!([1, 2, 3].map(|ledger| runs(&store, ledger)), [8, 8, 1]);
    assert_eq!(sweep(&store, u64::MAX), [0; 0]);
}

#[test]
fn each_step_of_a_sweep_fits_into_the_free_space() {
    let store = Store::open(&memory(&[JOURNAL, LEDGERS]));
    trickle(&store, 0..5, 0..4);
    assert_eq!(sweep(&store, 4000), [0; 0]);
    assert_eq!(sweep(&store, 9000), [8, 8, 4]);
    assert_eq!(store.engine.log_spaces().len(), 3, "the last step removes the emptied logs");
    for ledger in 0..5 {
        store.holds(ledger, 0..4);
    }
}

#[test]
fn an_entry_that_is_overwritten_during_a_merge_keeps_its_newer_copy() {
    let storage = memory(&[JOURNAL, LEDGERS]);
    let store = Store::open(&storage);
    trickle(&store, 1..2, 0..6);
    let job = store.engine.begin_merge(&mut store.engine.begin_sweep(), &HashSet::new(), u64::MAX);
    store.put(1, 2, 9);
    store.flush();
    complete(&store, job.unwrap().unwrap());
    let check = |store: &Store| {
        store.holds(1, [0, 1, 3, 4, 5]);
        assert_eq!(store.read(1, 2), Some(copy_of(1, 2, 9)));
    };
    check(&store);
    store.engine.abandon();
    check(&Store::open(&storage));
}

#[test]
fn a_power_failure_during_a_sweep_loses_nothing() {
    let disk = MemoryStorage::new();
    for dir in [JOURNAL, LEDGERS] {
        disk.create_dir_all(dir.as_ref()).unwrap();
    }
    let snapshots = SnapshottingStorage::new(disk);
    let storage: Arc<dyn Storage> = Arc::new(snapshots.clone());
    let store = Store::open(&storage);
    trickle(&store, 0..2, 0..4);
    for image in snapshots.images_during(|| assert_eq!(sweep(&store, 5000), [4, 4])) {
        let image: Arc<dyn Storage> = Arc::new(image);
        let again = Store::open(&image);
        again.holds(0, 0..4);
        again.holds(1, 0..4);
        again.engine.abandon();
    }
}
