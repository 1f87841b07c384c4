//! Creates a directory store, and tells it from the empty mount point that is left while its file system is not mounted.
//!
//! The first broker writes a marker file and records that in the metadata store. From then on, a directory without the file
//! is an unavailable store.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use magnetar_broker_log::offload::ObjectError;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_tools::file_modes::close_to_others;
use rustix::fs::Mode;
use rustix::process::umask;

const MARKER: &str = "magnetar-store";

/// The parent key of the names of the stores that have a marker.
const MARKED: &str = "/magnetar/directory-stores";
const RECORD: &[u8] = br#"{"version":1}"#;

/// The folder of a store that holds all backups.
const BACKUPS: &str = "backups";

/// Creates a store's directory if it is missing, and keeps other users from reading what the process writes from now on.
pub(super) fn create_closed(path: &Path) -> io::Result<()> {
    // The `object_store` crate takes the modes of its files and folders from the umask alone. The group keeps what the
    // operator's umask allows, because brokers with different users may share the store.
    umask(umask(Mode::RWXG | Mode::RWXO) | Mode::RWXO);
    std::fs::create_dir_all(path)?;
    // New backups share their ledgers with those of earlier releases, which everyone could read. The call fails for a
    // store that this process may only read.
    _ = File::open(path.join(BACKUPS)).and_then(close_to_others);
    Ok(())
}

pub(super) struct Directory {
    name: String,
    pub(super) path: PathBuf,
    needs_marker: AtomicBool,
}

impl Directory {
    pub(super) fn new(name: String, path: PathBuf) -> Self {
        Directory { name, path, needs_marker: AtomicBool::new(false) }
    }

    /// Marks the directory if the cluster has never marked a store of this name.
    pub(super) async fn register(&self, metadata: &SharedMetadata) -> Result<(), MetadataError> {
        let key = format!("{MARKED}/{}", self.name);
        if metadata.get(&key).await?.is_none() {
            // Neither a read-only directory nor a full metadata store may keep the broker from starting.
            if let Err(error) = self.write_marker() {
                tracing::warn!(store = %self.name, %error, "could not mark the store; a missing mount is not detected");
                return Ok(());
            }
            if let Err(error) = metadata.put(&key, Bytes::from_static(RECORD), Expect::Any).await {
                tracing::warn!(store = %self.name, %error, "could not record the store; the next start retries");
            }
        }
        self.needs_marker.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn write_marker(&self) -> io::Result<()> {
        let marker = self.path.join(MARKER);
        if marker.try_exists()? {
            return Ok(());
        }
        File::create(marker)?.sync_all()?;
        File::open(&self.path)?.sync_all()
    }

    /// Fails if the directory has lost its marker.
    pub(super) async fn check_mounted(self: Arc<Self>) -> Result<(), ObjectError> {
        if !self.needs_marker.load(Ordering::Relaxed) {
            return Ok(());
        }
        let check = move || match std::fs::metadata(self.path.join(MARKER)) {
            Ok(_) => Ok(()),
            Err(error) => Err(ObjectError::Unavailable(format!(
                "cannot find {MARKER} in {}: {error}; mount the store, or create that file if the directory is new",
                self.path.display()
            ))),
        };
        tokio::task::spawn_blocking(check)
            .await
            .map_err(|error| ObjectError::Unavailable(error.to_string()))?
    }
}
