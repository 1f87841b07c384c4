//! Tests the adoption of journal segments on in-memory storage, with crashes, failures and corruption.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::storage::{MemoryStorage, Storage, Unsynced};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;

use crate::engine::{Add, Disk, Engine, Limits, Lookup};
use crate::identity::{self, Identity};
use crate::journal::{DeviceOptions, JournalDevice};
use crate::offline::{self, Dirs, FindingKind, Repair};
use crate::testing::{JOURNAL, KEY, LEDGERS, SnapshottingStorage, add, body, files, instance};

const DEVICES: [JournalDevice; 3] = [JournalDevice::Buffered, JournalDevice::Direct, JournalDevice::Uring];
const SEGMENT_BYTES: u64 = 512 << 10;
/// The ledgers that [`Bookie::load`] writes: large entries in long stretches, and small ones between them.
const BUSY: u64 = 1;
const SLOW: u64 = 2;

type Entries = BTreeMap<(u64, u64), Bytes>;

struct Bookie {
    engine: Arc<Engine<()>>,
    storage: Arc<dyn Storage>,
    /// The entries whose records are durable.
    stored: Entries,
}

fn dirs() -> Dirs {
    Dirs { journal_dir: JOURNAL.into(), ledger_dirs: vec![LEDGERS.into()] }
}

fn new_disk() -> MemoryStorage {
    let memory = MemoryStorage::new();
    let storage: Arc<dyn Storage> = Arc::new(memory.clone());
    let all = identity::data_dirs(Path::new(JOURNAL), &dirs().ledger_dirs);
    drop(identity::lock(&storage, &all).unwrap());
    let bookie = BookieId::new("bookie-1:3181").unwrap();
    identity::stamp(&storage, &all, &Identity { instance: instance(), bookie }).unwrap();
    memory
}

fn sized(ledger: u64, entry: u64, bytes: usize) -> ((u64, u64), Bytes) {
    ((ledger, entry), [&body(ledger, entry)[..], &vec![entry as u8 | 1; bytes]].concat().into())
}

impl Bookie {
    fn open(storage: impl Storage, device: JournalDevice, stored: &Entries) -> Bookie {
        let storage: Arc<dyn Storage> = Arc::new(storage);
        let Dirs { journal_dir, ledger_dirs } = dirs();
        let disk = Disk { storage: storage.clone(), journal_dir, ledger_dirs, instance: instance() };
        let limits = Limits {
            write_cache_bytes: 8 << 20,
            read_cache_bytes: 1 << 20,
            journal_bytes: 64 << 20,
            segment_bytes: SEGMENT_BYTES,
            journal_device: DeviceOptions { device, unsafe_no_sync: false },
            free_bytes_min: 0,
        };
        let engine = Engine::open_stepped(disk, limits, crate::testing::metrics(), Box::new(Vec::clear));
        Bookie { engine: engine.unwrap(), storage, stored: stored.clone() }
    }

    /// Writes the entries as one batch of the journal.
    fn write(&mut self, entries: impl IntoIterator<Item = ((u64, u64), Bytes)>) {
        let mut turn = self.engine.turn();
        for ((ledger, entry), body) in entries {
            turn.add(Add { body: body.clone(), recovery: true, ..add(ledger, entry) }).unwrap();
            self.stored.insert((ledger, entry), body);
        }
        turn.finish(None, None);
        assert!(self.engine.step_journal());
    }

    fn next_entry(&self, ledger: u64) -> u64 {
        self.stored.range((ledger, 0)..(ledger + 1, 0)).count() as u64
    }

    /// Writes batches of about 40 KB, which leave little padding.
    fn load(&mut self, batches: u64) {
        for _ in 0..batches {
            let first = self.next_entry(BUSY);
            let busy = (first..first + 5).map(|entry| sized(BUSY, entry, 8_000));
            self.write(busy.chain([sized(SLOW, self.next_entry(SLOW), 10)]));
        }
    }

    /// Flushes, and returns whether any segment was adopted.
    fn flush(&self) -> bool {
        let adopted = || self.engine.metrics.storage.adopted_bytes.get();
        let before = adopted();
        assert!(self.engine.flush_now().unwrap());
        adopted() > before
    }

    /// Returns the entry, or `None` if it is unreadable. No stored entry may be reported as absent.
    fn read(&self, (ledger, entry): (u64, u64)) -> Option<Bytes> {
        let found = self.engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry)));
        match found {
            Lookup::Cached(body) => Some(body.into_bytes()),
            Lookup::OnDisk(place) => Some(place.read(1, 0).ok()?.remove(0)),
            Lookup::Unknown => None,
            Lookup::NoEntry | Lookup::NoLedger => panic!("entry {ledger}:{entry} is reported as absent"),
        }
    }

    fn unreadable(&self) -> Vec<(u64, u64)> {
        let is_unreadable = |(id, body): &(&(u64, u64), &Bytes)| {
            self.read(**id).inspect(|read| assert_eq!(read, *body, "{id:?}")).is_none()
        };
        self.stored.iter().filter(is_unreadable).map(|(id, _)| *id).collect()
    }

    fn holds_everything(&self) {
        assert_eq!(self.unreadable(), []);
    }

    /// Returns the number of entries that the first read of a ledger returns.
    fn first_read(&self, ledger: u64) -> usize {
        let found = self.engine.turn().lookup(LedgerId(ledger), Some(EntryId(0)));
        let Lookup::OnDisk(place) = found else { panic!("ledger {ledger} is not on disk") };
        place.read(u64::MAX, 1 << 20).unwrap().len()
    }

    fn logs(&self) -> Vec<PathBuf> {
        files(&self.storage, LEDGERS, ".elog")
    }
}

#[test]
fn the_segments_of_a_bulk_load_become_entry_logs_and_each_ledger_takes_one_read() {
    for device in DEVICES {
        let disk = new_disk();
        let mut bookie = Bookie::open(disk.clone(), device, &Entries::new());
        bookie.load(10);
        let segment = disk.identity(&Path::new(JOURNAL).join("journal-0000000000000001")).unwrap();
        assert!(bookie.flush());
        let [log] = &bookie.logs()[..] else { panic!("one segment gives one log") };
        assert_eq!((disk.identity(log).unwrap(), disk.link_count(log).unwrap()), (segment, 1));
        let added: usize = bookie.stored.values().map(Bytes::len).sum();
        assert!(disk.read(log).unwrap().len() < added * 105 / 100);
        assert_eq!([bookie.first_read(BUSY), bookie.first_read(SLOW)], [50, 10]);

        bookie.load(30);
        assert!(bookie.flush());
        assert_eq!(bookie.logs().len(), 4, "the second generation spans three segments");
        bookie.holds_everything();
        Bookie::open(disk.crash(Unsynced::Lost), device, &bookie.stored).holds_everything();
    }
}

#[test]
fn interleaved_padded_and_replayed_entries_are_copied_and_adoption_resumes_afterwards() {
    let disk = new_disk();
    let mut bookie = Bookie::open(disk.clone(), JournalDevice::Direct, &Entries::new());
    for entry in 0..10 {
        bookie.write((10..50).map(|ledger| sized(ledger, entry, 900)));
    }
    assert!(!bookie.flush());
    assert_eq!(bookie.first_read(10), 10);
    for entry in 0..80 {
        bookie.write([sized(3, entry, 1_000)]);
    }
    assert!(!bookie.flush());

    bookie.load(2);
    let mut bookie = Bookie::open(disk.crash(Unsynced::Lost), JournalDevice::Direct, &bookie.stored);
    bookie.load(10);
    assert!(!bookie.flush());
    bookie.load(10);
    assert!(bookie.flush());
    bookie.holds_everything();
}

#[test]
fn the_last_version_of_an_entry_is_served_and_deleted_ledgers_free_their_space() {
    let disk = new_disk();
    let mut bookie = Bookie::open(disk.clone(), JournalDevice::Buffered, &Entries::new());
    bookie.load(10);
    bookie.write([sized(SLOW, 3, 77), sized(BUSY, 7, 99), sized(9, 0, 10)]);
    bookie.engine.forget(&[LedgerId(9)], 0);
    bookie.stored.remove(&(9, 0));
    assert!(bookie.flush());
    bookie.write([sized(BUSY, 20, 55)]);
    bookie.flush();
    bookie.holds_everything();

    let length = |logs: Vec<PathBuf>| logs.iter().map(|log| disk.read(log).unwrap().len()).sum::<usize>();
    assert!(length(bookie.logs()) > 400_000);
    bookie.engine.forget(&[LedgerId(BUSY)], 0);
    bookie.stored.retain(|(ledger, _), _| *ledger != BUSY);
    let mut compaction = bookie.engine.begin_compaction(&bookie.engine.log_ids()).unwrap();
    while bookie.engine.copy_some(&mut compaction, 1 << 20).unwrap() > 0 {}
    bookie.engine.finish_compaction(compaction).unwrap();
    assert!(length(bookie.logs()) < 2_000);
    Bookie::open(disk.crash(Unsynced::Lost), JournalDevice::Buffered, &bookie.stored).holds_everything();
}

#[test]
fn a_power_failure_at_any_step_of_an_adoption_loses_nothing_even_when_segments_are_recycled() {
    for device in DEVICES {
        let storage = SnapshottingStorage::new(new_disk());
        let mut bookie = Bookie::open(storage.clone(), device, &Entries::new());
        bookie.load(14);
        let mut turn = bookie.engine.turn();
        turn.fence(LedgerId(SLOW), &KEY).unwrap();
        turn.finish(None, None);
        assert!(bookie.engine.step_journal());
        let images = storage.images_during(|| assert!(bookie.flush()));
        assert!(images.len() > 6 * 20, "{} images", images.len());
        for image in images {
            let mut restarted = Bookie::open(image.clone(), device, &bookie.stored);
            assert_eq!(restarted.engine.turn().fence(LedgerId(SLOW), &KEY), Ok(true));
            // These entries are copied, so every free file is reused as a segment.
            for round in 0..3 {
                restarted.write(
                    (10..14)
                        .flat_map(|entry| [3, 4].map(|ledger| sized(ledger, round * 100 + entry, 60_000))),
                );
                restarted.flush();
            }
            Bookie::open(image.crash(Unsynced::Lost), device, &restarted.stored).holds_everything();
        }
    }
}

#[test]
fn a_failed_write_or_sync_at_any_step_of_an_adoption_loses_nothing() {
    let failures: [fn(&MemoryStorage, u64); 3] = [
        |disk, nth| disk.fail_nth_sync(nth),
        |disk, nth| disk.fail_nth_write(nth, std::io::ErrorKind::Other),
        |disk, nth| disk.fail_nth_write(nth, std::io::ErrorKind::StorageFull),
    ];
    for fail in failures {
        let mut copied = 0;
        for nth in 1..=14 {
            let disk = new_disk();
            let mut bookie = Bookie::open(disk.clone(), JournalDevice::Direct, &Entries::new());
            bookie.load(14);
            fail(&disk, nth);
            if matches!(bookie.engine.flush_now(), Ok(true)) {
                bookie.holds_everything();
                copied += u64::from(bookie.engine.metrics.storage.adopted_bytes.get() == 0);
            }
            for fate in [Unsynced::Lost, Unsynced::Kept, Unsynced::Torn { seed: nth }] {
                Bookie::open(disk.crash(fate), JournalDevice::Direct, &bookie.stored).holds_everything();
            }
        }
        assert!(copied >= 2, "the flush falls back to a sorted log if either segment cannot be adopted");
    }
}

#[test]
fn a_disk_that_is_full_of_adopted_logs_is_emptied_when_their_ledgers_are_deleted() {
    for device in DEVICES {
        let disk = new_disk();
        let mut bookie = Bookie::open(disk.clone(), device, &Entries::new());
        for _ in 0..5 {
            bookie.load(8);
            assert!(bookie.flush());
        }
        bookie.load(1);
        disk.set_free(0);
        bookie.engine.forget(&[LedgerId(BUSY), LedgerId(SLOW)], 0);
        assert!(bookie.engine.drop_dead_logs().unwrap() > 1_500_000);
        assert!(disk.space(Path::new(LEDGERS)).unwrap().free > 1_500_000);
    }
}

#[test]
fn a_file_system_without_hard_links_gets_sorted_logs() {
    let storage = SnapshottingStorage::new(new_disk()).without_links();
    let mut bookie = Bookie::open(storage, JournalDevice::Buffered, &Entries::new());
    for _ in 0..2 {
        bookie.load(10);
        assert!(!bookie.flush());
    }
    assert!(!bookie.engine.journal.queue.placements.is_bulk());
    bookie.holds_everything();
}

/// Returns a stopped bookie's disk with one adopted log, the log's path, and the stored entries.
fn adopted(device: JournalDevice) -> (MemoryStorage, PathBuf, Entries) {
    let disk = new_disk();
    let mut bookie = Bookie::open(disk.clone(), device, &Entries::new());
    bookie.load(3);
    assert!(bookie.flush());
    (disk.crash(Unsynced::Kept), bookie.logs().remove(0), bookie.stored)
}

fn findings(disk: &MemoryStorage) -> Vec<offline::Finding> {
    let mut found = Vec::new();
    offline::verify(&(Arc::new(disk.clone()) as _), &dirs(), &mut |finding| found.push(finding)).unwrap();
    found
}

fn repair(disk: &MemoryStorage) -> offline::Repaired {
    let options = Repair { write: true, accept_loss: false };
    offline::repair(&(Arc::new(disk.clone()) as _), &dirs(), options, &mut drop).unwrap()
}

#[test]
fn a_flipped_bit_costs_at_most_one_entry_which_verification_names_and_a_repair_restores_if_it_can() {
    for device in DEVICES {
        let (disk, log, stored) = adopted(device);
        assert!(findings(&disk).is_empty());
        let intact = disk.read(&log).unwrap();
        let index_at = intact.len() / 4096 * 4096;
        let mut repaired = 0;
        for at in (0..700)
            .step_by(7)
            .chain((700..index_at).step_by(1_499))
            .chain((index_at..intact.len()).step_by(3))
        {
            let disk = disk.crash(Unsynced::Kept);
            let mut damaged = intact.clone();
            damaged[at] ^= 1 << (at % 8);
            disk.overwrite(&log, &damaged).unwrap();
            let unreadable = || Bookie::open(disk.crash(Unsynced::Kept), device, &stored).unreadable();
            let named = |kind| {
                let found = findings(&disk).into_iter().filter(|finding| finding.what == kind);
                Vec::from_iter(found.filter_map(|finding| finding.ledger.zip(finding.entry)))
            };
            let lost = named(FindingKind::Entry);
            let misplaced = named(FindingKind::Slot);
            assert!(lost.len() + misplaced.len() <= 1, "byte {at}");
            assert_eq!(unreadable(), [&lost[..], &misplaced].concat(), "byte {at}");

            assert_eq!(repair(&disk).refused, 0, "byte {at}");
            assert_eq!(unreadable(), lost, "byte {at}");
            repaired += misplaced.len();
        }
        assert!(repaired > 50, "damaged slots and copies were repaired {repaired} times");
    }
}

#[test]
fn a_log_without_its_index_loses_only_its_damaged_records() {
    for device in DEVICES {
        let (disk, log, stored) = adopted(device);
        let intact = disk.read(&log).unwrap();
        let without_footer = &intact[..intact.len() - 1];
        let zeroed = |range: std::ops::Range<usize>| {
            let mut bytes = without_footer.to_vec();
            bytes[range].fill(0);
            bytes
        };
        let cases = [
            (without_footer.to_vec(), 0..=0, true),
            (zeroed(0..512), 0..=0, false),
            (zeroed(0..8_192), 1..=2, false),
            (zeroed(16_384..32_768), 2..=3, false),
            (intact[..intact.len() / 2].to_vec(), 8..=11, false),
        ];
        for (case, (damaged, lost, is_complete)) in cases.into_iter().enumerate() {
            let disk = disk.crash(Unsynced::Kept);
            disk.overwrite(&log, &damaged).unwrap();
            let bookie = Bookie::open(disk.crash(Unsynced::Kept), device, &stored);
            assert!(lost.contains(&bookie.unreadable().len()), "case {case}: {:?}", bookie.unreadable());
            let beyond = bookie.engine.turn().lookup(LedgerId(BUSY), Some(EntryId(1_000)));
            assert!(
                matches!(beyond, Lookup::NoEntry),
                "case {case}: the checkpoint records where the ledger ends"
            );
            assert_eq!(repair(&disk).refused == 0, is_complete, "case {case}");
        }
    }
}
