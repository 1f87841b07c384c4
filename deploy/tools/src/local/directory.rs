//! Reads and writes the directory of a local cluster.
//!
//! ```text
//! cluster.json     the members, their ports, their settings and their limits
//! LOCK             flock'ed while a command or the controller changes the cluster
//! TURN             flock'ed while the controller does, so that commands wait for it
//! etcd/            etcd's data
//! bookie-N/        a bookie's journal/ and ledgers/
//! NAME.pid         the process id of the last start
//! NAME.out         standard output, which begins with the ready line
//! NAME.log         standard error
//! ```

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use magnetar_common::text;

use super::layout::{Layout, Name};

const LAYOUT_FILE: &str = "cluster.json";

pub(super) struct Directory {
    path: PathBuf,
}

/// The permission to change a cluster. It ends when the value is dropped or the command exits.
pub(super) struct Lock {
    _file: File,
    _turn: Option<File>,
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self> {
        let path = std::path::absolute(path).with_context(|| format!("--dir {}", path.display()))?;
        Ok(Self { path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn create(&self) -> Result<()> {
        let shown = self.path.display();
        // A bookie's --ledger-dir is a list.
        ensure!(
            !shown.to_string().contains(','),
            "the path {shown} must not contain a comma; choose another --dir"
        );
        let created = DirBuilder::new().recursive(true).mode(0o750).create(&self.path);
        created.with_context(|| format!("cannot create the directory {shown}"))
    }

    /// Waits for a change of the controller, and fails during that of another command.
    pub(super) fn lock(&self) -> Result<Lock> {
        let turn = self.create_file("TURN")?;
        turn.lock_shared().context("cannot wait for the controller")?;
        self.try_lock(None)
    }

    pub(super) fn lock_for_controller(&self) -> Result<Lock> {
        let turn = self.create_file("TURN")?;
        turn.lock().context("cannot wait for the commands")?;
        self.try_lock(Some(turn))
    }

    fn create_file(&self, name: &str) -> Result<File> {
        let path = self.path.join(name);
        File::create(&path).with_context(|| format!("cannot write {}", path.display()))
    }

    fn try_lock(&self, turn: Option<File>) -> Result<Lock> {
        let file = self.create_file("LOCK")?;
        match file.try_lock() {
            Ok(()) => Ok(Lock { _file: file, _turn: turn }),
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "another command is changing the cluster in {}; wait until it ends",
                    self.path.display()
                )
            }
            Err(TryLockError::Error(error)) => Err(anyhow!("cannot lock {}: {error}", self.path.display())),
        }
    }

    pub(super) fn data(&self, name: Name) -> PathBuf {
        self.path.join(name.to_string())
    }

    /// Returns the path of a process's `pid`, `out` or `log` file.
    pub(super) fn file(&self, name: Name, extension: &str) -> PathBuf {
        self.path.join(format!("{name}.{extension}"))
    }

    /// Returns whether a cluster was ever started here. Releases before 0.3.0 stored no layout.
    pub(super) fn has_cluster(&self) -> bool {
        self.path.join(LAYOUT_FILE).exists() || self.file(Name::ETCD, "log").exists()
    }

    /// Fails unless a cluster was started here.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(
            self.has_cluster(),
            "there is no local cluster in {}; run `magnetar local start`, or pass its directory with --dir",
            self.path.display()
        );
        Ok(())
    }

    pub(super) fn load(&self) -> Result<Option<Layout>> {
        let path = self.path.join(LAYOUT_FILE);
        let read = || {
            let bytes = match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                bytes => bytes?,
            };
            let layout: Layout = serde_json::from_str(&text::decode(&bytes).context("it is not text")?)?;
            layout.check()?;
            anyhow::Ok(Some(layout))
        };
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    pub(super) fn save(&self, layout: &Layout, _lock: &Lock) -> Result<()> {
        let path = self.path.join(LAYOUT_FILE);
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(&self.path)?;
            file.write_all(&serde_json::to_vec_pretty(layout)?)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            File::open(&self.path)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }
}
