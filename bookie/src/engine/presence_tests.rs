//! Data directories that are deleted or replaced under a running bookie, whose open files still take writes.

use std::fs;
use std::path::Path;
use std::sync::mpsc;

use magnetar_common::storage::RealStorage;
use magnetar_proto_bookkeeper::BookieId;

use super::*;
use crate::identity::{Identity, data_dirs, stamp};
use crate::testing::{add, instance};

const DIRS: [&str; 3] = ["journal", "ledgers-0", "ledgers-1"];

struct Running {
    engine: Arc<Engine<u64>>,
    done: mpsc::Receiver<u64>,
    home: tempfile::TempDir,
}

/// A bookie in real directories, those for ledgers being so many.
fn open(ledger_dirs: usize) -> Running {
    let home = tempfile::tempdir().unwrap();
    let paths = DIRS.map(|dir| home.path().join(dir));
    paths.iter().for_each(|path| fs::create_dir(path).unwrap());
    let [journal_dir, ledgers @ ..] = paths;
    let ledger_dirs = ledgers[..ledger_dirs].to_vec();
    let storage: Arc<dyn magnetar_common::storage::Storage> = Arc::new(RealStorage);
    let identity = Identity { instance: instance(), bookie: BookieId::new("one").unwrap() };
    stamp(&storage, &data_dirs(&journal_dir, &ledger_dirs), &identity).unwrap();
    let disk = Disk { storage, journal_dir, ledger_dirs, instance: instance() };
    let limits = Limits {
        write_cache_bytes: 1 << 20,
        read_cache_bytes: 0,
        journal_bytes: 1 << 20,
        segment_bytes: 1 << 16,
        journal_device: DeviceOptions::default(),
        free_bytes_min: 0,
    };
    let (send, done) = mpsc::channel();
    let complete =
        Box::new(move |tokens: &mut Vec<u64>| tokens.drain(..).for_each(|token| _ = send.send(token)));
    Running { engine: Engine::open(disk, limits, crate::testing::metrics(), complete).unwrap(), done, home }
}

impl Running {
    /// Whether an entry is acknowledged.
    fn stores(&self, entry: u64) -> bool {
        let room = self.engine.room.clone().try_acquire_many_owned(1000).ok();
        let mut turn = self.engine.turn();
        let taken = turn.add(add(1, entry)).is_ok();
        turn.finish(room, Some(entry));
        taken && self.done.recv().is_ok()
    }

    fn failure(&self) -> Option<String> {
        self.engine.failure().borrow().as_ref().map(ToString::to_string)
    }

    fn dir(&self, at: usize) -> std::path::PathBuf {
        self.home.path().join(DIRS[at])
    }
}

/// What may become of a directory.
type End = fn(&Path);

const ENDS: [(&str, End); 4] = [
    ("deleted", |dir| fs::remove_dir_all(dir).unwrap()),
    ("moved away, and an empty one there, as where a volume was mounted", |dir| {
        fs::rename(dir, dir.with_extension("old")).unwrap();
        fs::create_dir(dir).unwrap();
    }),
    ("emptied", |dir| {
        fs::read_dir(dir).unwrap().for_each(|file| fs::remove_file(file.unwrap().path()).unwrap());
    }),
    ("replaced by a copy of itself", |dir| {
        let old = dir.with_extension("old");
        fs::rename(dir, &old).unwrap();
        fs::create_dir(dir).unwrap();
        for file in fs::read_dir(old).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), dir.join(file.file_name())).unwrap();
        }
    }),
];

#[test]
fn nothing_is_acknowledged_into_a_directory_that_no_restart_would_find() {
    for (what, end) in ENDS {
        for (dir, name) in DIRS.iter().enumerate().take(2) {
            let running = open(1);
            assert!(running.stores(0));
            running.engine.check_dirs();
            assert_eq!(running.failure(), None);
            end(&running.dir(dir));
            running.engine.check_dirs();
            let failure = running.failure().unwrap_or_else(|| panic!("{name} {what}"));
            assert!(failure.contains(name) && failure.contains("bring back the directory"), "{failure}");
            assert!(!running.stores(1), "{name} {what}");
        }
    }
}

#[test]
fn one_of_several_ledger_directories_is_done_without() {
    for (what, end) in ENDS {
        let running = open(2);
        assert!(running.stores(0));
        end(&running.dir(2));
        // A flush may come before the look.
        for looks in [false, true] {
            if looks {
                running.engine.check_dirs();
            }
            assert!(running.stores(1) && running.engine.flush_now().unwrap());
            assert!(running.stores(2) && running.engine.flush_now().unwrap());
        }
        assert_eq!(running.failure(), None, "{what}");
        assert_eq!(running.engine.dirs.usable(), [0], "{what}");
        let logs = running.engine.lock().logs.values().map(|open| open.dir).collect::<Vec<_>>();
        assert!(logs.iter().all(|dir| *dir == 0), "{what}: {logs:?}");
    }
}

#[test]
fn a_journal_that_lost_a_file_is_lost() {
    let running = open(1);
    assert!(running.stores(0));
    let files = fs::read_dir(running.dir(0)).unwrap().map(|file| file.unwrap().path());
    let is_journal = |path: &std::path::PathBuf| path.extension().is_none_or(|name| name != "identity");
    files.filter(is_journal).for_each(|file| fs::remove_file(file).unwrap());
    running.engine.check_dirs();
    assert!(running.failure().is_some());
}
