//! Recognises a data directory that was copied while its standalone was running, and refuses it if it is inconsistent.
//!
//! A marker file exists from a start until a clean stop, and holds its own inode number and creation time. A crash and a
//! snapshot of the file system keep both, but a copy of the files does not.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::metadata::SharedMetadata;
use magnetar_ledger::Client;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::paths::{ROOT, parse_ledger_path};

const FILE: &str = "RUNNING";

/// Distance between the entries of a ledger that the check reads.
const SAMPLE_STEP: usize = 256;

const PAGE_SIZE: usize = 1_000;
const CONCURRENCY: usize = 16;

pub(super) struct RunningMarker {
    path: PathBuf,
    is_copy: bool,
}

fn identity(file: &Metadata) -> String {
    let created = file.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    format!("{} {}\n", file.ino(), created.unwrap_or_default().as_nanos())
}

impl RunningMarker {
    pub(super) fn read(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        // A power cut can leave the file empty.
        let stored = fs::read_to_string(&path).ok().filter(|text| text.ends_with('\n'));
        let is_copy =
            stored.zip(fs::metadata(&path).ok()).is_some_and(|(stored, file)| stored != identity(&file));
        RunningMarker { path, is_copy }
    }

    /// Writes the marker. A full disk must not prevent a start, so a failure is ignored.
    pub(super) fn write(&self) {
        _ = fs::File::create(&self.path).and_then(|file| fs::write(&self.path, identity(&file.metadata()?)));
    }

    pub(super) fn remove(self) {
        // A marker that stays only makes a copy of the directory take longer to start.
        _ = fs::remove_file(self.path);
    }

    /// In a copy, checks that the bookies have the ledgers that the metadata lists.
    pub(super) async fn check_copy(&self, metadata: &SharedMetadata, client: &Client) -> Result<()> {
        if !self.is_copy {
            return Ok(());
        }
        let mut last = None;
        loop {
            let page = metadata.scan(ROOT, last.as_deref(), PAGE_SIZE).await?;
            let Some((key, _)) = page.last() else { break };
            last = Some(key.clone());
            let check = |id| async move {
                check_ledger(client, id).await.with_context(|| format!("ledger {id} is incomplete"))
            };
            let ledgers = page.iter().filter_map(|(key, _)| parse_ledger_path(key));
            stream::iter(ledgers).map(check).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        }
        tracing::warn!(
            "this data directory was copied from a standalone that had not stopped; its ledgers are readable, but messages \
             that arrived during the copy may be missing. Use `magnetar backup` for a running standalone"
        );
        Ok(())
    }

    /// Names the likely cause of an error that the storage of a copy gave.
    pub(super) fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        if !self.is_copy {
            return error;
        }
        error.context(format!(
            "the data directory is an inconsistent copy: it was copied while its standalone was running. Stop the \
             standalone before you copy it, or use `magnetar backup`. To start anyway and save the topics that are intact, \
             delete {}",
            self.path.display()
        ))
    }
}

async fn check_ledger(client: &Client, id: LedgerId) -> Result<()> {
    let reader = client.recover(id, &[]).await?;
    let Some(last) = reader.last_entry() else { return Ok(()) };
    for entry in (0..last.0).step_by(SAMPLE_STEP).map(EntryId).chain([last]) {
        reader.read(entry, entry, 1).await?;
    }
    Ok(())
}
