//! Tests startup with truncated or corrupt files. Every readable entry must be served, and no other entry may
//! be reported as absent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use bytes::Bytes;
use magnetar_common::random::{Random, SeededRandom};
use magnetar_common::storage::{MemoryStorage, Storage, Unsynced};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::*;
use crate::entry_log::Unreadable;
use crate::journal::record;
use crate::testing::{add, body, instance};

pub(super) const JOURNAL: &str = "/journal";
pub(super) const LEDGERS: &str = "/ledgers";

/// Returns the step between tested byte offsets. `tests/run full` tests every offset. Other runs test every
/// 29th offset, which still covers every position within a word.
fn stride() -> usize {
    if std::env::var_os("MAGNETAR_TEST_FULL").is_some() { 1 } else { 29 }
}

fn limits() -> Limits {
    Limits {
        write_cache_bytes: 8 << 20,
        read_cache_bytes: 1 << 20,
        journal_bytes: 8 << 20,
        segment_bytes: 1 << 20,
        journal_device: DeviceOptions::default(),
        free_bytes_min: 0,
    }
}

pub(super) fn open(storage: &MemoryStorage) -> (Arc<Engine<u64>>, mpsc::Receiver<u64>) {
    let (send, done) = mpsc::channel();
    let disk = Disk {
        storage: Arc::new(storage.clone()),
        journal_dir: JOURNAL.into(),
        ledger_dirs: vec![LEDGERS.into()],
        instance: instance(),
    };
    let complete = Box::new(move |tokens: &mut Vec<u64>| {
        for token in tokens.drain(..) {
            let _ = send.send(token);
        }
    });
    let engine = Engine::open(disk, limits(), crate::testing::metrics(), complete);
    (engine.expect("the engine starts even with damaged files"), done)
}

/// The result of reading an entry from the engine.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Body(Bytes),
    Unreadable,
    Absent,
}

pub(super) fn read_entry(engine: &Engine<u64>, ledger: u64, entry: u64) -> ReadOutcome {
    match engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry))) {
        Lookup::Cached(body) => ReadOutcome::Body(body.into_bytes()),
        Lookup::OnDisk(place) => match place.read(1, 0) {
            Ok(mut bodies) => ReadOutcome::Body(bodies.remove(0)),
            Err(Unreadable::Damaged { .. } | Unreadable::Io(_)) => ReadOutcome::Unreadable,
        },
        Lookup::Unknown => ReadOutcome::Unreadable,
        Lookup::NoEntry | Lookup::NoLedger => ReadOutcome::Absent,
    }
}

/// A bookie's files, with some entries in entry logs and some only in the journal.
pub(super) struct Store {
    pub(super) storage: MemoryStorage,
    pub(super) entries: BTreeMap<(u64, u64), Bytes>,
}

impl Store {
    /// Creates a store with `flushed` entries in entry logs and `journalled` entries only in the journal,
    /// spread over three ledgers. Each journalled entry is written in its own batch.
    pub(super) fn new(flushed: u64, journalled: u64, payload: usize) -> Self {
        let storage = MemoryStorage::new();
        for dir in [JOURNAL, LEDGERS] {
            storage.create_dir_all(Path::new(dir)).unwrap();
        }
        let (engine, done) = open(&storage);
        let mut entries = BTreeMap::new();
        for n in 0..flushed + journalled {
            if n == flushed / 2 || n == flushed {
                engine.flush_now().unwrap();
            }
            let ledger = n % 3 + 1;
            let entry = n / 3;
            let bytes = Bytes::from([&body(ledger, entry)[..], &vec![n as u8; payload]].concat());
            let permit = engine.cache_permits.clone().try_acquire_many_owned(1000).ok();
            let mut turn = engine.turn();
            turn.add(Add { body: bytes.clone(), ..add(ledger, entry) }).unwrap();
            turn.finish(permit, Some(n));
            done.recv().unwrap();
            entries.insert((ledger, entry), bytes);
        }
        engine.abandon();
        let storage = storage.crash(Unsynced::Lost);
        Store { storage, entries }
    }

    pub(super) fn path(&self, dir: &str, which: impl Fn(&str) -> bool) -> PathBuf {
        let names = self.storage.list(Path::new(dir)).unwrap();
        Path::new(dir).join(names.iter().rfind(|name| which(name)).unwrap())
    }

    /// Returns the paths of all files except the identity files.
    fn files(&self) -> Vec<PathBuf> {
        let list = |dir: &str| {
            let names = self.storage.list(Path::new(dir)).unwrap();
            names.into_iter().map(|name| Path::new(dir).join(name)).collect::<Vec<_>>()
        };
        [list(JOURNAL), list(LEDGERS)].concat()
    }

    /// Returns a copy of the storage in which the file at `path` contains `bytes`.
    fn with(&self, path: &Path, bytes: &[u8]) -> MemoryStorage {
        let copy = self.storage.crash(Unsynced::Kept);
        copy.overwrite(path, bytes).unwrap();
        copy
    }

    /// Reads every entry and returns the number that were unreadable. Panics if an entry has the wrong
    /// content or is reported as absent.
    fn unserved(&self, engine: &Engine<u64>, context: &dyn Fn() -> String) -> usize {
        let mut unserved = 0;
        for ((ledger, entry), expected) in &self.entries {
            match read_entry(engine, *ledger, *entry) {
                ReadOutcome::Body(found) => assert_eq!(found, expected, "{}: {ledger}:{entry}", context()),
                ReadOutcome::Unreadable => unserved += 1,
                ReadOutcome::Absent => panic!("{}: {ledger}:{entry} is reported as absent", context()),
            }
        }
        unserved
    }
}

/// Returns the end offset of each record in a journal segment, with the ledger id and entry id if the record
/// is an entry.
fn records(segment: &[u8]) -> Vec<(usize, Option<(u64, u64)>)> {
    let mut at = crate::journal::segment::HEADER_BYTES;
    let mut records = Vec::new();
    while let Ok((_, record, bytes)) = record::decode(&Bytes::copy_from_slice(&segment[at..])) {
        at += bytes;
        let ids = match record {
            record::Record::Entry(body) => Some((
                u64::from_be_bytes(body[..8].try_into().unwrap()),
                u64::from_be_bytes(body[8..16].try_into().unwrap()),
            )),
            _ => None,
        };
        records.push((at, ids));
    }
    records
}

/// Truncates the journal at every offset in its last 64 KiB, which simulates a crash at that byte. The bookie
/// must start and serve every entry whose record was completely written.
#[test]
fn a_journal_cut_at_any_byte_starts_with_everything_before_the_cut() {
    let store = Store::new(0, 900, 30);
    let path = store.path(JOURNAL, |name| name.starts_with("journal-"));
    let whole = store.storage.read(&path).unwrap();
    let records = records(&whole);
    let end = records.last().unwrap().0;
    assert!(end > (64 << 10) + 1000, "{end} bytes were journalled");
    std::thread::scope(|scope| {
        for half in 0..2 {
            let store = &store;
            let path = &path;
            let whole = &whole;
            let records = &records;
            scope.spawn(move || {
                for cut in (end - (64 << 10)..=end).filter(|cut| cut % 2 == half).step_by(stride()) {
                    let copy = store.with(path, &whole[..cut]);
                    let (engine, _) = open(&copy);
                    assert!(!engine.mode().borrow().is_read_only(), "cut at {cut}");
                    // Check the entries near the cut for every offset, and all entries for every 512th
                    // offset.
                    let last = records.partition_point(|(end, _)| *end <= cut);
                    let from = if cut % 512 == 0 { 0 } else { last.saturating_sub(3) };
                    for (at, (_, ids)) in records.iter().enumerate().skip(from).take(last - from + 1) {
                        let Some((ledger, entry)) = ids else { continue };
                        let outcome = read_entry(&engine, *ledger, *entry);
                        let expected = &store.entries[&(*ledger, *entry)];
                        let there =
                            if at < last { ReadOutcome::Body(expected.clone()) } else { ReadOutcome::Absent };
                        assert_eq!(outcome, there, "cut at {cut}: {ledger}:{entry}");
                    }
                    engine.abandon();
                }
            });
        }
    });
}

/// Checkpoints and entry logs are synced before anything depends on them, so a truncated file means
/// corruption. The bookie must detect it and must not report an entry as absent.
#[test]
fn a_checkpoint_or_log_cut_at_any_byte_is_noticed() {
    let store = Store::new(24, 6, 0);
    for path in store.files() {
        if path.starts_with(JOURNAL) && !path.ends_with("checkpoint") {
            continue;
        }
        let whole = store.storage.read(&path).unwrap();
        for cut in 0..whole.len() {
            // Most of a checkpoint file is zero padding, so only some offsets in the padding are tested.
            if cut % 64 != 0 && whole[cut.saturating_sub(64)..cut].iter().all(|byte| *byte == 0) {
                continue;
            }
            let (engine, _) = open(&store.with(&path, &whole[..cut]));
            let unserved = store.unserved(&engine, &|| format!("{} cut at {cut}", path.display()));
            assert!(unserved == 0 || path.extension().is_some_and(|e| e == "elog"), "{}", path.display());
            engine.abandon();
        }
    }
}

/// A single flipped bit in any file must make at most the entries next to it unreadable.
#[test]
fn a_flipped_bit_costs_at_most_the_entry_it_hits() {
    let store = Store::new(24, 12, 40);
    let files = store.files();
    let whole: Vec<Vec<u8>> = files.iter().map(|path| store.storage.read(path).unwrap()).collect();
    let used = used_bytes(&files, &whole);
    std::thread::scope(|scope| {
        for seed in 0..2 {
            let store = &store;
            let files = &files;
            let whole = &whole;
            let used = &used;
            scope.spawn(move || {
                let random: &dyn Random = &SeededRandom::new(seed);
                for _ in 0..5000 / stride() {
                    let file = random.below(files.len() as u64) as usize;
                    let at = random.below(used[file] as u64) as usize;
                    let bit = random.below(8);
                    let mut bytes = whole[file].clone();
                    bytes[at] ^= 1 << bit;
                    let (engine, _) = open(&store.with(&files[file], &bytes));
                    let context = || format!("{} byte {at} bit {bit}", files[file].display());
                    let unserved = store.unserved(&engine, &context);
                    // One slot marks both the end of an entry and the start of the next, so a damaged slot
                    // can affect two entries.
                    assert!(unserved <= 2, "{}: {unserved} entries", context());
                    engine.abandon();
                }
            });
        }
    });
}

#[test]
fn random_truncations_never_make_an_entry_wrong_or_absent() {
    let store = Store::new(24, 12, 40);
    let files = store.files();
    let whole: Vec<Vec<u8>> = files.iter().map(|path| store.storage.read(path).unwrap()).collect();
    let used = used_bytes(&files, &whole);
    let random: &dyn Random = &SeededRandom::new(9);
    for _ in 0..1000 {
        let file = random.below(files.len() as u64) as usize;
        // A truncated journal looks like a shorter journal, which a separate test covers.
        if files[file].file_name().is_some_and(|name| name.to_string_lossy().starts_with("journal-")) {
            continue;
        }
        let cut = random.below(used[file] as u64) as usize;
        let (engine, _) = open(&store.with(&files[file], &whole[file][..cut]));
        store.unserved(&engine, &|| format!("{} cut at {cut}", files[file].display()));
        engine.abandon();
    }
}

/// Returns the number of bytes in each file in which corruption must be detected. The last batch of a journal
/// segment is excluded, because corruption there cannot be distinguished from a torn write.
fn used_bytes(files: &[PathBuf], whole: &[Vec<u8>]) -> Vec<usize> {
    let used = |(path, bytes): (&PathBuf, &Vec<u8>)| {
        let name = path.file_name().unwrap().to_string_lossy();
        let records = if name.starts_with("journal-") { records(bytes) } else { return bytes.len() };
        records.iter().rev().nth(1).map_or(bytes.len(), |(end, _)| *end)
    };
    files.iter().zip(whole).map(used).collect()
}
