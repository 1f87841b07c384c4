//! Tests full disks and lost directories. Accepted entries must survive, and entries that cannot be stored
//! must be rejected.

use std::path::Path;
use std::sync::mpsc;

use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::*;
use crate::testing::{KEY, add, body, instance};

const DIRS: [&str; 3] = ["/journal", "/ledgers-0", "/ledgers-1"];
const RESERVE: u64 = 1 << 20;

struct Running {
    engine: Arc<Engine<u64>>,
    done: mpsc::Receiver<u64>,
}

fn storage() -> MemoryStorage {
    let storage = MemoryStorage::new();
    for dir in DIRS {
        storage.create_dir_all(Path::new(dir)).unwrap();
    }
    // Other programs use part of the disk, so that the reserve is a small fraction of the total size.
    storage.create_dir_all(Path::new("/others")).unwrap();
    storage.create(Path::new("/others/data")).unwrap().allocate(16 * RESERVE).unwrap();
    storage
}

fn open(storage: &MemoryStorage, ledger_dirs: &[&str]) -> Running {
    let (send, done) = mpsc::channel();
    let disk = Disk {
        storage: Arc::new(storage.clone()),
        journal_dir: DIRS[0].into(),
        ledger_dirs: ledger_dirs.iter().map(Into::into).collect(),
        instance: instance(),
    };
    let limits = Limits {
        write_cache_bytes: 1 << 20,
        read_cache_bytes: 1 << 20,
        journal_bytes: 1 << 20,
        segment_bytes: 1 << 16,
        journal_device: DeviceOptions::default(),
        free_bytes_min: RESERVE,
    };
    let complete = Box::new(move |tokens: &mut Vec<u64>| {
        for token in tokens.drain(..) {
            let _ = send.send(token);
        }
    });
    Running { engine: Engine::open(disk, limits, crate::testing::metrics(), complete).unwrap(), done }
}

impl Running {
    fn try_add(&self, add: Add) -> Result<(), WriteRejected> {
        let permit = self.engine.cache_permits.clone().try_acquire_many_owned(1000).ok();
        let mut turn = self.engine.turn();
        let result = turn.add(add);
        turn.finish(permit, Some(7));
        self.done.recv().unwrap();
        result
    }

    fn add(&self, ledger: u64, entries: impl IntoIterator<Item = u64>) {
        for entry in entries {
            self.try_add(add(ledger, entry)).unwrap();
        }
    }

    fn fence(&self, ledger: u64) -> Result<bool, WriteRejected> {
        let mut turn = self.engine.turn();
        let fenced = turn.fence(LedgerId(ledger), &KEY);
        turn.finish(None, Some(7));
        self.done.recv().unwrap();
        fenced
    }

    fn read(&self, ledger: u64, entry: u64) -> Option<bytes::Bytes> {
        match self.engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry))) {
            Lookup::Cached(body) => Some(body.into_bytes()),
            Lookup::OnDisk(place) => Some(place.read(1, 0).unwrap().remove(0)),
            _ => None,
        }
    }

    fn holds(&self, ledger: u64, entries: impl IntoIterator<Item = u64>) {
        for entry in entries {
            let found = match self.engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry))) {
                Lookup::Cached(body) => body.into_bytes(),
                Lookup::OnDisk(place) => place.read(1, 0).unwrap().remove(0),
                _ => panic!("entry {ledger}:{entry} was lost"),
            };
            assert_eq!(found, body(ledger, entry));
        }
    }
}

fn recovery(ledger: u64, entry: u64) -> Add {
    Add { recovery: true, ..add(ledger, entry) }
}

#[test]
fn low_space_accepts_only_recovery_and_high_priority_adds_and_exhausted_space_accepts_none() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    running.add(1, [0]);
    storage.set_free(RESERVE - 1);
    running.engine.check_space();
    assert_eq!(running.try_add(add(1, 1)), Err(WriteRejected::ReadOnly));
    assert_eq!(running.try_add(recovery(1, 1)), Ok(()));
    assert_eq!(running.engine.turn().fence(LedgerId(1), &KEY), Ok(false), "fencing still works");
    let urgent = |entry| Add { high_priority: true, ..add(3, entry) };
    assert_eq!(running.try_add(urgent(0)), Ok(()), "high-priority adds, which free space, are accepted");
    running.engine.set_read_only(ReadOnlyReason::Draining, true);
    assert_eq!(
        running.try_add(urgent(1)),
        Err(WriteRejected::ReadOnly),
        "high-priority adds are rejected while the bookie is draining"
    );
    running.engine.set_read_only(ReadOnlyReason::Draining, false);
    storage.set_free(RESERVE * 7 / 16);
    running.engine.check_space();
    assert_eq!(running.try_add(urgent(1)), Err(WriteRejected::ReadOnly), "half of the reserve is kept");
    storage.set_free(RESERVE / 8);
    running.engine.check_space();
    assert_eq!(running.try_add(recovery(1, 2)), Err(WriteRejected::ReadOnly));
    assert_eq!(running.try_add(urgent(1)), Err(WriteRejected::ReadOnly));
    storage.set_free(RESERVE + RESERVE / 8);
    running.engine.check_space();
    assert_eq!(
        running.try_add(add(2, 0)),
        Err(WriteRejected::ReadOnly),
        "the bookie becomes writable only above the recovery margin"
    );
    storage.set_free(2 * RESERVE);
    running.engine.check_space();
    assert_eq!(running.try_add(add(2, 0)), Ok(()));
    running.holds(1, 0..2);
}

#[test]
fn accepted_entries_become_durable_when_another_program_fills_the_disk() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    // An adoption would need no space, and this test needs a flush that fails.
    running.engine.journal.queue.placements.disable();
    storage.set_free(3 * RESERVE);
    running.engine.check_space();
    // The disk fills up completely between two free-space checks.
    storage.set_free(0);
    // These entries need more space than is left in the active segment.
    for entry in 0..300 {
        assert_eq!(running.try_add(Add { body: long(entry, 250), ..add(1, entry) }), Ok(()));
    }
    assert!(!running.engine.flush_now().unwrap());
    assert_eq!(running.try_add(add(1, 300)), Err(WriteRejected::ReadOnly));
    assert_eq!(running.fence(2), Ok(false), "fencing still works");
    running.engine.check_space();
    assert!(running.engine.failure().borrow().is_none());
    running.holds_long(1, 0..300, 250);

    // The bookie restarts on the full disk and serves reads, repeatedly.
    let mut left = storage;
    for _ in 0..3 {
        left = left.crash(magnetar_common::storage::Unsynced::Lost);
        left.set_free(0);
        let again = open(&left, &DIRS[1..]);
        assert!(again.engine.mode().borrow().is_exhausted());
        again.holds_long(1, 0..300, 250);
        assert_eq!(again.engine.turn().fence(LedgerId(2), &KEY), Ok(true));
        again.engine.abandon();
    }
    left.set_free(100 * RESERVE);
    let again = open(&left, &DIRS[1..]);
    again.add(1, 300..305);
    again.engine.close().unwrap();
    open(&left, &DIRS[1..]).holds(1, 300..305);
}

#[test]
fn a_journal_longer_than_the_cache_is_replayed_on_a_full_disk_and_flushed_later() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    running.add(1, 0..20);
    assert!(running.engine.flush_now().unwrap());
    running.engine.flush.stop();
    // The write cache holds only a tenth of these entries.
    for entry in 20..3000 {
        let mut turn = running.engine.turn();
        turn.add(Add { body: long(entry, 4000), ..add(1, entry) }).unwrap();
        turn.finish(None, Some(7));
        running.done.recv().unwrap();
    }
    running.engine.abandon();
    let left = storage.crash(magnetar_common::storage::Unsynced::Lost);
    // Leave enough space for the header of the next segment.
    left.set_free(5000);
    let again = open(&left, &DIRS[1..]);
    assert!(again.engine.mode().borrow().is_exhausted());
    assert_eq!(again.try_add(recovery(1, 5000)), Err(WriteRejected::ReadOnly));
    again.holds(1, 0..20);
    again.holds_long(1, 20..3000, 4000);
    left.set_free(100 * RESERVE);
    again.engine.check_space();
    assert!(again.engine.flush_now().unwrap());
    assert!(!again.engine.mode().borrow().is_read_only());
    again.holds_long(1, 20..3000, 4000);
    again.engine.close().unwrap();
    assert_eq!(open(&left, &DIRS[1..]).read(1, 2999), Some(long(2999, 4000)));
}

fn long(entry: u64, more: usize) -> bytes::Bytes {
    [&body(1, entry)[..], &vec![entry as u8; more]].concat().into()
}

impl Running {
    fn holds_long(&self, ledger: u64, entries: std::ops::Range<u64>, more: usize) {
        for entry in entries {
            assert_eq!(self.read(ledger, entry), Some(long(entry, more)), "{entry}");
        }
    }
}

#[test]
fn adds_stop_before_the_disk_is_full_even_between_space_checks() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    storage.set_free(RESERVE + 2_000);
    running.engine.check_space();
    let accepted = (0..100).take_while(|entry| running.try_add(add(1, *entry)).is_ok()).count();
    assert!((5..20).contains(&accepted), "{accepted} entries of 80 bytes into 1000");
    assert_eq!(running.try_add(recovery(1, 200)), Ok(()));
    storage.set_free(2 * RESERVE);
    running.engine.check_space();
    assert_eq!(running.try_add(add(1, 100)), Ok(()));
}

#[test]
fn a_flush_that_finds_the_disks_full_loses_nothing_and_goes_on_when_there_is_space() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    running.add(1, 0..5);
    storage.set_free(0);
    assert!(!running.engine.flush_now().unwrap());
    assert_eq!(running.try_add(recovery(1, 5)), Err(WriteRejected::ReadOnly));
    running.holds(1, 0..5);
    // Garbage collection must be able to write a checkpoint while the flush is stuck, and that checkpoint
    // must not cover the unflushed entries.
    storage.set_free(100 * RESERVE);
    assert!(running.engine.write_checkpoint(&mut running.engine.flush.hold()).unwrap());
    let again = open(&storage.crash(magnetar_common::storage::Unsynced::Lost), &DIRS[1..]);
    again.holds(1, 0..5);
    running.engine.check_space();
    assert!(running.engine.flush_now().unwrap());
    running.add(1, 5..8);
    assert!(running.engine.flush_now().unwrap());
    assert!(matches!(running.engine.turn().lookup(LedgerId(1), Some(EntryId(4))), Lookup::OnDisk(_)));
    running.holds(1, 0..8);
    let again = open(&storage.crash(magnetar_common::storage::Unsynced::Lost), &DIRS[1..]);
    again.holds(1, 0..8);
}

#[tokio::test]
async fn an_add_waiting_for_the_write_cache_is_rejected_when_the_disks_are_full() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    let all = running.engine.reserve_cache(1 << 20).await;
    assert!(all.is_some());
    running.add_without_permit();
    storage.set_free(0);
    assert!(running.engine.reserve_cache(1000).await.is_none());
}

impl Running {
    /// Adds an entry without a write cache permit, so that the next flush has something to write.
    fn add_without_permit(&self) {
        let mut turn = self.engine.turn();
        turn.add(add(1, 0)).unwrap();
        turn.finish(None, Some(7));
        self.done.recv().unwrap();
    }
}

#[test]
fn a_bookie_that_starts_with_lost_data_on_a_full_disk_becomes_writable_when_there_is_space() {
    let storage = storage();
    // The start must flush this entry, and cannot.
    let earlier = open(&storage, &DIRS[1..]);
    earlier.add(3, [0]);
    earlier.engine.abandon();
    let storage = storage.crash(magnetar_common::storage::Unsynced::Lost);
    storage.create(&Path::new(DIRS[0]).join(crate::identity::DATA_LOST)).unwrap();
    let running = open(&storage, &DIRS[1..]);
    storage.set_free(0);
    running.engine.limit_loss_to(&[LedgerId(1)]).unwrap();
    assert!(running.engine.is_incomplete());
    storage.set_free(100 * RESERVE);
    running.engine.check_space();
    running.engine.save_damage().unwrap();
    running.add(2, 0..3);
    assert!(matches!(running.engine.turn().lookup(LedgerId(1), Some(EntryId(0))), Lookup::Unknown));
}

#[test]
fn entries_of_a_failed_ledger_directory_are_not_reported_absent() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    // Entry logs are assigned to the directories round-robin.
    for first in [0, 10] {
        running.add(1, first..first + 5);
        assert!(running.engine.flush_now().unwrap());
    }
    storage.fail_syncs(Path::new(DIRS[2]));
    for first in [20, 30, 40] {
        running.add(1, first..first + 5);
        assert!(running.engine.flush_now().unwrap());
    }
    assert!(running.engine.failure().borrow().is_none());
    running.holds(1, (0..5).chain(10..15).chain(20..25).chain(30..35).chain(40..45));
    running.engine.close().unwrap();

    // Simulate removing the disk: both the files and the directory disappear.
    let other = MemoryStorage::new();
    copy(&storage, &other, &DIRS[..2]);
    let again = open(&other, &DIRS[1..]);
    let lookup = |entry| again.engine.turn().lookup(LedgerId(1), Some(EntryId(entry)));
    again.holds(1, 20..25);
    again.holds(1, 30..35);
    let lost = (0..50).filter(|entry| matches!(lookup(*entry), Lookup::Unknown)).count();
    assert_eq!(
        lost,
        20 + 5,
        "the unknown entries are the gaps before the last entry, and the entries of the log in the lost directory"
    );
    again.add(1, 50..55);
    assert!(again.engine.flush_now().unwrap());
    again.holds(1, 50..55);
}

/// Copies the files in `dirs` from one storage to another.
fn copy(from: &MemoryStorage, to: &MemoryStorage, dirs: &[&str]) {
    for dir in dirs.iter().map(Path::new) {
        to.create_dir_all(dir).unwrap();
        for name in from.list(dir).unwrap() {
            let file = to.create(&dir.join(&name)).unwrap();
            file.write_all_at(&from.read(&dir.join(&name)).unwrap(), 0).unwrap();
        }
    }
}

/// A flush must not wait for a journal that is out of space, because the journal may need the space that the
/// flush frees.
#[test]
fn a_flush_does_not_wait_for_a_journal_that_has_no_space() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    running.add(1, 0..5);
    running.engine.close().unwrap();
    let journal = Path::new(DIRS[0]);
    for spare in storage.list(journal).unwrap().iter().filter(|name| name.starts_with("free")) {
        storage.remove(&journal.join(spare)).unwrap();
    }

    storage.set_free(0);
    let running = open(&storage, &DIRS[1..]);
    let fence = |ledger| {
        let mut turn = running.engine.turn();
        let fenced = turn.fence(LedgerId(ledger), &KEY);
        turn.finish(None, fenced.is_ok().then_some(7));
        fenced
    };
    assert_eq!(fence(1), Ok(false));
    while !running.engine.journal.queue.is_short_of_space() {
        std::thread::yield_now();
    }
    assert_eq!((fence(1), fence(2)), (Err(WriteRejected::NoSpace), Err(WriteRejected::NoSpace)));
    // This call would deadlock if the flush waited for the journal.
    running.engine.flush_now().unwrap();
    assert!(running.done.try_recv().is_err());

    storage.set_free(100 * RESERVE);
    assert_eq!(running.done.recv(), Ok(7));
    assert!(running.engine.flush_now().unwrap());
    assert_eq!((fence(1), fence(2)), (Ok(true), Ok(true)));
    running.holds(1, 0..5);
}

/// An entry log can be removed only after a checkpoint is written. That must work even if the disk has no
/// free space at all.
#[test]
fn a_disk_that_is_full_of_deleted_ledgers_is_emptied() {
    let storage = storage();
    let running = open(&storage, &DIRS[1..]);
    running.add(1, 0..100);
    running.add(2, 0..3);
    assert!(running.engine.flush_now().unwrap());
    running.add(1, 100..200);
    assert!(running.engine.flush_now().unwrap());
    storage.set_free(0);
    running.engine.check_space();
    assert!(running.engine.mode().borrow().is_exhausted());
    running.engine.forget(&[LedgerId(1)], 1);
    assert!(running.engine.drop_dead_logs().unwrap() > 0);
    running.holds(2, 0..3);
    let again = open(&storage.crash(magnetar_common::storage::Unsynced::Lost), &DIRS[1..]);
    again.holds(2, 0..3);
    assert_eq!(again.read(1, 150), None);
}
