//! Reads sealed files through memory maps, which avoids the copy out of the page cache.
//!
//! Only the offline tools use this module. A server must not, because an IO error on a mapped page kills the
//! process.

#![allow(unsafe_code, reason = "mapping a file requires unsafe code")]

use bytes::Bytes;
use memmap2::{Advice, MmapOptions};

use super::File;

/// Maps `length` bytes at `offset` of a sealed file, which is never written again. Blocks until the pages are
/// read.
///
/// Returns `None` if the bytes cannot be mapped, the file is too short, or the disk fails. The caller then
/// reads them normally, which reports any error.
pub fn map_sealed(file: &dyn File, offset: u64, length: usize) -> Option<Bytes> {
    // SAFETY: the bytes must not change while they are mapped. A sealed file is never written or truncated.
    // Repair and compaction write a new file, and unlinking a file does not affect its mappings.
    let map = unsafe { MmapOptions::new().offset(offset).len(length).map(&file.descriptor()?) }.ok()?;
    // This reads all pages now, and returns an error where touching a page would raise SIGBUS.
    map.advise(Advice::PopulateRead).ok()?;
    // The length must be checked, because the rest of a file's last page would read as zeros.
    (offset.checked_add(length as u64)? <= file.len().ok()?).then(|| Bytes::from_owner(map))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_beyond_a_truncated_end_are_not_mapped() {
        let file = tempfile::tempfile().unwrap();
        let bytes: Vec<u8> = (0..=250).cycle().take(20_000).collect();
        file.write_all_at(&bytes, 0).unwrap();
        assert_eq!(map_sealed(&file, 5_001, 14_999).unwrap(), bytes[5_001..]);
        for length in [19_999, 6_000, 0] {
            file.truncate(length).unwrap();
            assert_eq!(map_sealed(&file, 5_001, 14_999), None, "of {length} bytes");
        }
    }
}
