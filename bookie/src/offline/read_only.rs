//! A storage wrapper that rejects every write, so that an inspection cannot modify a bookie's files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::{DirLock, File, Space, Storage, map_sealed};

/// A read-only view of a storage. Files are opened for reading only, so it also works without write
/// permission.
pub(super) struct ReadOnly(pub(super) Arc<dyn Storage>);

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Storage for ReadOnly {
    fn create(&self, _: &Path) -> io::Result<Arc<dyn File>> {
        read_only_error()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ReadOnlyFile(self.0.open_read_only(path)?)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        self.0.space(dir)
    }

    /// Always fails. [`super::store::Store`] takes locks on the underlying storage instead.
    fn lock(&self, _: &Path) -> io::Result<Box<dyn DirLock>> {
        read_only_error()
    }
}

struct ReadOnlyFile(Arc<dyn File>);

impl File for ReadOnlyFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn view_sealed(&self, offset: u64, length: usize) -> Option<bytes::Bytes> {
        map_sealed(&*self.0, offset, length)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only_error()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }
}
