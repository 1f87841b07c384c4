//! Selects the I/O method (buffered or direct) that works on the journal's disk, and writes batches with it.
//!
//! The table comes from `journal::measure`, run on ext4 on a virtio disk with a volatile cache and no FUA.
//! The two cores were busy, so only the comparison between columns is meaningful. Each cell shows thousands
//! of records per second, the p50 / p99 latency from submission to durability in µs, and CPU seconds per
//! million records. A single fdatasync took 113 µs at p50 and 244 µs at p99.
//!
//! | record | submitters | buffered | direct |
//! |---|---|---|---|
//! | 1 KiB | 1 | 3.9 k, 209 / 474, 168 s | 3.9 k, 219 / 390, 176 s |
//! | 1 KiB | 16 | 35 k, 377 / 1209, 19 s | 47 k, 306 / 634, 14 s |
//! | 1 KiB | 64 | 129 k, 439 / 788, 5.4 s | 129 k, 368 / 1809, 4.1 s |
//! | 64 KiB | 1 | 3.2 k, 265 / 555, 199 s | 4.1 k, 206 / 370, 155 s |
//! | 64 KiB | 16 | 13.9 k, 1085 / 1977, 43 s | 16.6 k, 850 / 2661, 29 s |
//! | 64 KiB | 64 | 16.7 k, 3642 / 5912, 36 s | 17.6 k, 3336 / 9124, 22 s |
//!
//! Direct I/O is at least as fast in every case, so [`JournalDevice::Auto`] tries it first.

#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage};

use crate::files::create_direct_replacing;

/// The configured I/O method for journal writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JournalDevice {
    /// Uses direct I/O if the journal's disk supports it, and buffered I/O otherwise. With direct I/O, small batches are
    /// written asynchronously if the kernel allows it.
    #[default]
    Auto,
    /// Writes through the page cache and syncs after each batch. Works on every file system.
    Buffered,
    /// Bypasses the page cache (`O_DIRECT`) and makes each write durable on its own (`RWF_DSYNC`). The journal
    /// thread performs every write.
    Direct,
    /// Direct I/O with asynchronous writes, which do not need io_uring. The name is accepted for compatibility with older
    /// configurations.
    Uring,
}

const NAMES: [(&str, JournalDevice); 4] = [
    ("auto", JournalDevice::Auto),
    ("buffered", JournalDevice::Buffered),
    ("direct", JournalDevice::Direct),
    ("uring", JournalDevice::Uring),
];

impl fmt::Display for JournalDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = NAMES.iter().find(|(_, device)| device == self);
        f.write_str(named.expect("`NAMES` lists every journal device").0)
    }
}

impl FromStr for JournalDevice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = NAMES.iter().find(|(name, _)| *name == text);
        named
            .map(|(_, device)| *device)
            .ok_or_else(|| format!("'{text}' is not a journal device: use one of auto, buffered, direct"))
    }
}

/// The user's settings for journal I/O.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceOptions {
    pub(crate) device: JournalDevice,
    /// Whether to acknowledge entries without syncing them, so that a power failure can lose them.
    pub(crate) unsafe_no_sync: bool,
}

/// The I/O method that the journal actually uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Device {
    Buffered,
    /// Direct I/O. Overwriting previously written blocks needs no file system metadata update.
    Direct,
    /// Buffered writes without a sync. Data counts as durable as soon as it is in the page cache.
    Unsynced,
}

impl Device {
    /// Returns whether writes use direct I/O, which requires offsets and lengths to be multiples of
    /// [`ALIGNMENT`].
    pub(super) fn is_direct(self) -> bool {
        self == Device::Direct
    }

    /// Writes `bytes` durably at `offset`. A failed write or sync must not be retried, because the kernel may
    /// have discarded the pages that it could not write. Blocks on disk I/O.
    pub(super) fn write(self, file: &dyn File, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Device::Direct => file.write_durably_at(bytes, offset),
            Device::Buffered => {
                file.write_all_at(bytes, offset)?;
                file.sync_data()
            }
            Device::Unsynced => file.write_all_at(bytes, offset),
        }
    }
}

/// Selects and logs the I/O method for segments in `dir`. Falls back to buffered I/O if direct I/O does not
/// work there.
pub(super) fn open(storage: &dyn Storage, dir: &Path, options: DeviceOptions) -> io::Result<Device> {
    if options.unsafe_no_sync {
        tracing::warn!(
            "THE JOURNAL IS NOT SYNCED: a power failure loses acknowledged entries (journal_unsafe_no_sync)"
        );
        return Ok(Device::Unsynced);
    }
    let asked = options.device;
    let used = match asked {
        JournalDevice::Buffered => Device::Buffered,
        _ => probe(storage, dir, asked == JournalDevice::Auto)?,
    };
    let name = if used.is_direct() { "direct" } else { "buffered" };
    tracing::info!(%asked, used = name, dir = %dir.display(), "selected the journal device");
    Ok(used)
}

/// Tests whether direct I/O works in `dir` by writing one block to a temporary file.
fn probe(storage: &dyn Storage, dir: &Path, auto: bool) -> io::Result<Device> {
    let path = dir.join("probe.tmp");
    let file = create_direct_replacing(storage, &path)?;
    // A file without a descriptor is an in-memory file, which has no page cache to bypass.
    let device = if auto && file.descriptor().is_none() { Ok(Device::Buffered) } else { try_direct(&*file) };
    storage.remove(&path)?;
    device
}

fn try_direct(file: &dyn File) -> io::Result<Device> {
    let mut block = AlignedBuffer::with_capacity(ALIGNMENT);
    block.extend_from_slice(&[1]);
    block.pad();
    let unsupported = match Device::Direct.write(file, &block, 0) {
        Ok(()) if file.is_direct() => return Ok(Device::Direct),
        Ok(()) => io::Error::new(io::ErrorKind::Unsupported, "the file system does not support O_DIRECT"),
        Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) => {
            error
        }
        Err(error) => return Err(error),
    };
    tracing::warn!(
        reason = %unsupported,
        "direct I/O does not work in the journal directory; using buffered writes"
    );
    Ok(Device::Buffered)
}
