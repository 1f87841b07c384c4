//! Tests the guarantees of each journal I/O method, and which method is selected.

use std::os::fd::{AsFd, BorrowedFd};

use magnetar_common::storage::{MemoryStorage, RealStorage, Unsynced};

use super::*;

fn block(fill: u8) -> AlignedBuffer {
    let mut bytes = AlignedBuffer::with_capacity(ALIGNMENT);
    bytes.extend_from_slice(&[fill; ALIGNMENT]);
    bytes
}

fn opened(storage: &dyn Storage, dir: &Path, device: JournalDevice) -> Device {
    open(storage, dir, DeviceOptions { device, unsafe_no_sync: false }).unwrap()
}

#[test]
fn every_device_writes_batches_where_they_belong_and_leaves_no_other_file() {
    for choice in [JournalDevice::Buffered, JournalDevice::Direct, JournalDevice::Uring] {
        let dir = tempfile::tempdir().unwrap();
        let device = opened(&RealStorage, dir.path(), choice);
        let file = RealStorage.create_direct(&dir.path().join("journal")).unwrap();
        for n in 0..3 {
            device.write(&*file, &block(n), u64::from(n) * ALIGNMENT as u64).unwrap();
        }
        let expected = [0, 1, 2].map(|n| [n; ALIGNMENT]).concat();
        assert!(std::fs::read(dir.path().join("journal")).unwrap() == expected, "{choice}");
        assert_eq!(RealStorage.list(dir.path()).unwrap(), ["journal"], "the probe file must be removed");
    }
}

/// A file on a full disk, to which every write fails.
struct Full(std::fs::File);

impl File for Full {
    fn read_exact_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        File::write_all_at(&self.0, bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self) -> io::Result<u64> {
        Ok(0)
    }
    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn truncate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }
}

#[test]
fn a_failed_write_is_reported() {
    let full = Full(std::fs::File::options().write(true).open("/dev/full").unwrap());
    for device in [Device::Buffered, Device::Direct] {
        let written = device.write(&full, &block(1), 0);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::StorageFull, "{device:?}");
    }
}

#[test]
fn in_memory_files_use_buffered_writes_by_default() {
    let storage = MemoryStorage::new();
    storage.create_dir_all("/journal".as_ref()).unwrap();
    let device = |choice| opened(&storage, "/journal".as_ref(), choice);
    assert_eq!(device(JournalDevice::Auto), Device::Buffered);
    assert_eq!(device(JournalDevice::Buffered), Device::Buffered);
    assert_eq!(device(JournalDevice::Direct), Device::Direct);
    assert_eq!(device(JournalDevice::Uring), Device::Direct);
}

#[test]
fn only_the_unsynced_device_skips_the_sync() {
    for unsafe_no_sync in [false, true] {
        let storage = MemoryStorage::new();
        storage.create_dir_all("/journal".as_ref()).unwrap();
        let options = DeviceOptions { device: JournalDevice::Direct, unsafe_no_sync };
        let device = open(&storage, "/journal".as_ref(), options).unwrap();
        let path = Path::new("/journal/a");
        let file = storage.create(path).unwrap();
        storage.sync_dir("/journal".as_ref()).unwrap();
        device.write(&*file, &block(1), 0).unwrap();
        let left = storage.crash(Unsynced::Lost).read(path).unwrap().len();
        assert_eq!(left, if unsafe_no_sync { 0 } else { ALIGNMENT });
    }
}

#[test]
fn devices_have_names() {
    for (name, device) in NAMES {
        assert_eq!(name.parse(), Ok(device));
        assert_eq!(device.to_string(), name);
    }
    assert!("fast".parse::<JournalDevice>().unwrap_err().contains("auto, buffered, direct"));
}
