//! A storage that records the disk images that a power failure would leave before each change.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use magnetar_common::storage::{
    AsyncWriter, Completions, DirLock, File, MemoryStorage, Space, Storage, Unsynced,
};

#[derive(Clone)]
pub(crate) struct SnapshottingStorage {
    inner: MemoryStorage,
    /// The images so far, or `None` while none are recorded.
    images: Arc<Mutex<Option<Vec<MemoryStorage>>>>,
    has_links: bool,
}

struct SnapshottingFile {
    inner: Arc<dyn File>,
    storage: SnapshottingStorage,
}

impl SnapshottingStorage {
    pub(crate) fn new(inner: MemoryStorage) -> Self {
        SnapshottingStorage { inner, images: Arc::default(), has_links: true }
    }

    /// Returns a storage that acts like a file system without hard links.
    pub(crate) fn without_links(self) -> Self {
        SnapshottingStorage { has_links: false, ..self }
    }

    /// Runs `act`, and returns six images from before each change and from after the last one.
    pub(crate) fn images_during(&self, act: impl FnOnce()) -> Vec<MemoryStorage> {
        *self.images.lock().unwrap() = Some(Vec::new());
        act();
        self.snapshot();
        self.images.lock().unwrap().take().unwrap()
    }

    fn snapshot(&self) {
        if let Some(images) = &mut *self.images.lock().unwrap() {
            let torn = (0..4).map(|seed| Unsynced::Torn { seed: images.len() as u64 + seed });
            let fates = Vec::from_iter(torn.chain([Unsynced::Lost, Unsynced::Kept]));
            images.extend(fates.into_iter().map(|fate| self.inner.crash(fate)));
        }
    }

    fn file(&self, inner: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(SnapshottingFile { inner, storage: self.clone() })
    }
}

impl Storage for SnapshottingStorage {
    fn async_writer(&self) -> io::Result<(Box<dyn AsyncWriter>, Completions)> {
        self.inner.async_writer()
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.snapshot();
        Ok(self.file(self.inner.create(path)?))
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.file(self.inner.open(path)?))
    }
    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.snapshot();
        Ok(self.file(self.inner.create_direct(path)?))
    }
    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.file(self.inner.open_direct(path)?))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.snapshot();
        self.inner.rename(from, to)
    }
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.snapshot();
        if self.has_links { self.inner.link(from, to) } else { Err(io::ErrorKind::Unsupported.into()) }
    }
    fn link_count(&self, path: &Path) -> io::Result<u64> {
        self.inner.link_count(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.snapshot();
        self.inner.remove(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.snapshot();
        self.inner.sync_dir(dir)
    }
    fn space(&self, dir: &Path) -> io::Result<Space> {
        self.inner.space(dir)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.inner.lock(path)
    }
}

impl File for SnapshottingFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_exact_at(buffer, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.storage.snapshot();
        self.inner.write_all_at(bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.storage.snapshot();
        self.inner.sync_data()
    }
    fn is_direct(&self) -> bool {
        self.inner.is_direct()
    }
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.inner.allocate(length)
    }
    fn truncate(&self, length: u64) -> io::Result<()> {
        self.storage.snapshot();
        self.inner.truncate(length)
    }
}
