//! Helpers to create temporary files and to replace files atomically.

use std::io;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::{File, Storage};

/// Creates a temporary file, replacing any file of the same name that a crash left behind.
pub(crate) fn create_replacing(storage: &dyn Storage, path: &Path) -> io::Result<Arc<dyn File>> {
    remove_and_retry_if_exists(storage, path, || storage.create(path))
}

/// Creates a temporary file like [`create_replacing`], but opens it for direct I/O; see
/// [`Storage::create_direct`].
pub(crate) fn create_direct_replacing(storage: &dyn Storage, path: &Path) -> io::Result<Arc<dyn File>> {
    remove_and_retry_if_exists(storage, path, || storage.create_direct(path))
}

/// Atomically replaces the file `name` in `dir` with `content`. The new file is durable when this returns.
/// Blocks on disk I/O.
pub(crate) fn replace(storage: &dyn Storage, dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.tmp"));
    let write = || {
        let file = create_replacing(storage, &temporary)?;
        file.write_all_at(content, 0)?;
        file.sync_data()?;
        storage.rename(&temporary, &dir.join(name))?;
        storage.sync_dir(dir)
    };
    write().inspect_err(|_| {
        // Remove the partial file so that it does not use the last free space. If the removal fails, the next
        // call replaces the file.
        let _ = storage.remove(&temporary);
    })
}

/// Reads a whole file into memory. Blocks on disk I/O.
pub(crate) fn read(file: &dyn File) -> io::Result<Vec<u8>> {
    let mut content = vec![0; file.len()? as usize];
    file.read_exact_at(&mut content, 0)?;
    Ok(content)
}

fn remove_and_retry_if_exists(
    storage: &dyn Storage,
    path: &Path,
    create: impl Fn() -> io::Result<Arc<dyn File>>,
) -> io::Result<Arc<dyn File>> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            storage.remove(path)?;
            create()
        }
        created => created,
    }
}
