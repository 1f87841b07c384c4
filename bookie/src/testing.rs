//! Helpers shared by the unit tests of several modules, for building entries and for reading and damaging
//! files.

mod snapshots;
mod store;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_common::clock::SystemClock;
use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::engine::Add;
use crate::files::create_replacing;
use crate::identity::InstanceId;
use crate::metrics::Metrics;

pub(crate) use self::snapshots::SnapshottingStorage;
pub(crate) use self::store::{BODY_BYTES, JOURNAL, LEDGERS, Store, copy_of, log_bytes};

pub(crate) const KEY: [u8; 20] = [1; 20];

/// Returns a metrics registry for tests that do not check metrics.
pub(crate) fn metrics() -> Arc<Metrics> {
    Metrics::new(Arc::new(SystemClock::default()))
}

pub(crate) fn instance() -> InstanceId {
    InstanceId::from_bytes([7; 16])
}

pub(crate) fn memory(dirs: &[&str]) -> Arc<dyn Storage> {
    let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::default());
    for dir in dirs {
        storage.create_dir_all(Path::new(dir)).unwrap();
    }
    storage
}

/// Returns an entry body whose payload contains the ledger id and the entry id.
pub(crate) fn body(ledger: u64, entry: u64) -> Bytes {
    let mut body = BytesMut::new();
    body.put_u64(ledger);
    body.put_u64(entry);
    body.put_i64(entry as i64 - 1);
    body.put_u64(0);
    body.put_slice(format!("payload of {ledger}:{entry}").as_bytes());
    body.freeze()
}

/// Size of the payload that [`fanned_out`] adds to an entry.
pub(crate) const FANOUT_BYTES: usize = 20_000;

/// Returns an entry body that ends with the same bytes as every other one with this `message`.
pub(crate) fn fanned_out(ledger: u64, entry: u64, message: u64) -> Bytes {
    let mut bytes = body(ledger, entry).to_vec();
    for word in 0..FANOUT_BYTES as u64 / 8 {
        bytes.put_u64(((message << 32) + word + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    }
    bytes.into()
}

/// Returns the offset of the last bytes of each copy of a message from [`fanned_out`] in a file's content.
pub(crate) fn offsets_of_fanout(content: &[u8], message: u64) -> Vec<usize> {
    let entry = fanned_out(0, 0, message);
    let end = &entry[entry.len() - 16..];
    content.windows(end.len()).enumerate().filter(|(_, bytes)| *bytes == end).map(|(at, _)| at).collect()
}

pub(crate) fn add(ledger: u64, entry: u64) -> Add {
    Add {
        ledger: LedgerId(ledger),
        entry: EntryId(entry),
        last_add_confirmed: entry.checked_sub(1).map(EntryId),
        master_key: KEY,
        recovery: false,
        high_priority: false,
        body: body(ledger, entry),
    }
}

pub(crate) fn content(storage: &Arc<dyn Storage>, path: &Path) -> Vec<u8> {
    crate::files::read(&*storage.open(path).unwrap()).unwrap()
}

/// Replaces a file's content and syncs the file and its directory.
pub(crate) fn overwrite(storage: &Arc<dyn Storage>, path: &Path, bytes: &[u8]) {
    let file = create_replacing(&**storage, path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.sync_data().unwrap();
    storage.sync_dir(path.parent().unwrap()).unwrap();
}

/// Returns the sorted paths of the files in `dir` whose names end in `suffix`.
pub(crate) fn files(storage: &Arc<dyn Storage>, dir: &str, suffix: &str) -> Vec<PathBuf> {
    let names = storage.list(Path::new(dir)).unwrap();
    let mut paths: Vec<_> =
        names.iter().filter(|n| n.ends_with(suffix)).map(|n| Path::new(dir).join(n)).collect();
    paths.sort();
    paths
}
