//! Reads of sealed files through memory maps, which save the copy out of the page cache.
//!
//! For the offline tools. A server must not use them: a page that fails after it was mapped ends the process.

#![allow(unsafe_code, reason = "a file can be mapped in no other way")]

use bytes::Bytes;
use memmap2::{Advice, MmapOptions};

use super::File;

/// `length` bytes from `offset` of a file that nothing writes to any more. `None` if they cannot be mapped, the file ends
/// before them, or the disk fails: then the caller reads them, and gets the error. Blocks.
pub fn map_sealed(file: &dyn File, offset: u64, length: usize) -> Option<Bytes> {
    // SAFETY: the bytes must not change while they are mapped. A sealed file is neither written nor cut: a repair and a
    // compaction write a new one, and unlinking leaves a map as it is.
    let map = unsafe { MmapOptions::new().offset(offset).len(length).map(&file.descriptor()?) }.ok()?;
    // Reads all pages now. Where touching one would raise SIGBUS, this fails instead.
    map.advise(Advice::PopulateRead).ok()?;
    // The rest of a file's last page reads as zeros.
    (offset.checked_add(length as u64)? <= file.len().ok()?).then(|| Bytes::from_owner(map))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_cut_from_a_file_is_not_mapped() {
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
