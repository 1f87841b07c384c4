//! Records in a ledger directory how far the journal is synced. A journal whose end was cut off looks like one that was
//! never written further, so only a record in another place shows that loss.
//!
//! ```text
//! 0 identity[16] | 16 sequence:u64 | 24 crc32c:u32
//! ```
//! The mark is a lower bound, and no acknowledgement waits for it. One that is missing or unreadable proves nothing.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut};
use magnetar_proto_base::checksum::crc32c;

use super::{Disk, Engine};

const FILE_NAME: &str = "journal.synced";
const IDENTITY_BYTES: usize = 16;
const MARK_BYTES: usize = 28;

impl Disk {
    /// Returns the highest sequence number that is known to have been synced. Blocks on disk I/O.
    pub(crate) fn read_synced_mark(&self) -> Option<u64> {
        let read = |dir: &Path| {
            let mut bytes = [0; MARK_BYTES];
            self.storage.open_read_only(&dir.join(FILE_NAME)).ok()?.read_exact_at(&mut bytes, 0).ok()?;
            let sequence = (&bytes[IDENTITY_BYTES..]).get_u64();
            (self.encode_synced_mark(sequence) == bytes).then_some(sequence)
        };
        self.ledger_dirs.iter().filter_map(|dir| read(dir)).max()
    }

    fn encode_synced_mark(&self, sequence: u64) -> Vec<u8> {
        let mut bytes = self.instance.as_bytes().to_vec();
        bytes.put_u64(sequence);
        bytes.put_u32(crc32c(&bytes));
        bytes
    }

    fn write_synced_mark(&self, dir: &Path, sequence: u64) -> io::Result<()> {
        let path = dir.join(FILE_NAME);
        let file = match self.storage.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = self.storage.create(&path)?;
                self.storage.sync_dir(dir)?;
                file
            }
            opened => opened?,
        };
        file.write_durably_at(&self.encode_synced_mark(sequence), 0)
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Updates the mark if the journal has synced more records. Blocks on disk I/O.
    pub(crate) fn mark_synced(&self) {
        let sequence = self.journal.queue.durable();
        if sequence <= self.marked_sequence.load(Ordering::Relaxed) {
            return;
        }
        let Some(&dir) = self.dirs.usable().first() else { return };
        match self.disk.write_synced_mark(self.dirs.path(dir), sequence) {
            Ok(()) => self.marked_sequence.store(sequence, Ordering::Relaxed),
            // The next flush reports a disk that is full or failing.
            Err(error) => tracing::debug!(%error, "could not record the journal's synced position; retrying"),
        }
    }
}
