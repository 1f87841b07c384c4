//! An engine on in-memory storage, for tests of background tasks such as compaction and garbage collection.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use magnetar_common::storage::Storage;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::{FANOUT_BYTES, add, body, fanned_out, instance, metrics};
use crate::engine::{Add, Disk, Engine, Limits, Lookup};
use crate::journal::DeviceOptions;

pub(crate) const JOURNAL: &str = "/journal";
pub(crate) const LEDGERS: &str = "/ledgers";

/// Size of each entry body that [`Store::add`] stores.
pub(crate) const BODY_BYTES: usize = 1000;

pub(crate) struct Store {
    pub(crate) engine: Arc<Engine<u64>>,
    done: mpsc::Receiver<u64>,
}

/// Returns the body of an entry. `copy` distinguishes different versions of the same entry.
pub(crate) fn copy_of(ledger: u64, entry: u64, copy: u8) -> Bytes {
    let mut bytes = BytesMut::from(&body(ledger, entry)[..]);
    bytes.put_bytes(copy, BODY_BYTES - bytes.len());
    bytes.freeze()
}

impl Store {
    pub(crate) fn open(storage: &Arc<dyn Storage>) -> Store {
        Store::open_in(storage, JOURNAL, LEDGERS)
    }

    pub(crate) fn open_in(
        storage: &Arc<dyn Storage>,
        journal: impl AsRef<Path>,
        ledgers: impl AsRef<Path>,
    ) -> Store {
        let disk = Disk {
            storage: storage.clone(),
            journal_dir: journal.as_ref().to_owned(),
            ledger_dirs: vec![ledgers.as_ref().to_owned()],
            instance: instance(),
        };
        let limits = Limits {
            write_cache_bytes: 8 << 20,
            read_cache_bytes: 1 << 20,
            journal_bytes: 64 << 20,
            segment_bytes: 1 << 20,
            journal_device: DeviceOptions::default(),
            free_bytes_min: 0,
        };
        let (send, done) = mpsc::channel();
        let complete = Box::new(move |tokens: &mut Vec<u64>| {
            for token in tokens.drain(..) {
                let _ = send.send(token);
            }
        });
        Store { engine: Engine::open(disk, limits, metrics(), complete).unwrap(), done }
    }

    /// Stores version `copy` of an entry and waits until it is durable.
    pub(crate) fn put(&self, ledger: u64, entry: u64, copy: u8) {
        let permit = self.engine.reserve_cache(2 * BODY_BYTES).now_or_never().flatten();
        let mut turn = self.engine.turn();
        turn.add(Add { body: copy_of(ledger, entry, copy), ..add(ledger, entry) }).unwrap();
        turn.finish(permit, Some(0));
        self.done.recv().unwrap();
    }

    pub(crate) fn add(&self, ledger: u64, entries: impl IntoIterator<Item = u64>) {
        for entry in entries {
            self.put(ledger, entry, 0);
        }
    }

    /// Stores one message as the same entry of each ledger, in turns of several ledgers, and waits until it is durable.
    pub(crate) fn fan_out(&self, ledgers: Range<u64>, entry: u64) {
        for some in Vec::from_iter(ledgers).chunks(10) {
            let permit = self.engine.reserve_cache(some.len() * 2 * FANOUT_BYTES).now_or_never().flatten();
            let mut turn = self.engine.turn();
            for ledger in some {
                turn.add(Add { body: fanned_out(*ledger, entry, entry), ..add(*ledger, entry) }).unwrap();
            }
            turn.finish(permit, Some(0));
            self.done.recv().unwrap();
        }
    }

    pub(crate) fn flush(&self) {
        assert!(self.engine.flush_now().unwrap(), "the flush must not run out of disk space");
    }

    /// Reads an entry. Returns `None` if the entry is definitely absent.
    pub(crate) fn read(&self, ledger: u64, entry: u64) -> Option<Bytes> {
        match self.engine.turn().lookup(LedgerId(ledger), Some(EntryId(entry))) {
            Lookup::Cached(body) => Some(body.into_bytes()),
            Lookup::OnDisk(place) => Some(place.read(1, 0).unwrap().remove(0)),
            Lookup::NoEntry | Lookup::NoLedger => None,
            Lookup::Unknown => panic!("the lookup reported possible data loss, but no log should be damaged"),
        }
    }

    /// Asserts that each of these entries can be read with the content that it was added with.
    pub(crate) fn holds(&self, ledger: u64, entries: impl IntoIterator<Item = u64>) {
        for entry in entries {
            assert_eq!(self.read(ledger, entry), Some(copy_of(ledger, entry, 0)), "{ledger}:{entry}");
        }
    }
}

/// Returns the total size of all entry logs, in bytes.
pub(crate) fn log_bytes(storage: &Arc<dyn Storage>) -> u64 {
    let logs = super::files(storage, LEDGERS, ".elog");
    logs.iter().map(|path| storage.open(path).unwrap().len().unwrap()).sum()
}
