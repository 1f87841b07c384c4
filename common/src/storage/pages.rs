//! Reads part of a file into memory that does not belong to the allocator.
//!
//! glibc keeps freed buffers in the arena of the thread that allocated them. If a pool of threads makes large reads, each
//! of its threads ends up with megabytes that nothing uses.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use memmap2::MmapOptions;

/// Reads exactly `length` bytes at `offset`. Dropping them returns their memory to the system.
pub fn read_into_pages(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let mut pages = MmapOptions::new().len(length).populate().map_anon()?;
    file.read_exact_at(&mut pages, offset)?;
    Ok(Bytes::from_owner(pages))
}
