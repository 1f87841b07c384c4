//! Disks of a test's own: small file systems in memory, which others fill to the last byte and empty again.
//!
//! The test runs itself once more in a mount namespace; what is mounted in there goes away with it, whatever happens, and
//! touches nothing else. That needs root and `unshare`.

use crate::network::{Place, current_test};
use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Set in the namespace.
const INSIDE: &str = "MAGNETAR_MOUNTS_INSIDE";

/// Files are made this many at a time where inodes are to run out.
const FILES: &str = "many";

/// Runs the calling test again in a mount namespace, unless this process is there already.
pub fn enter() -> Result<Place> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(Place::Inside);
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private"]);
        command
    };
    let tried = unshare().args(["sh", "-c", "mount -t tmpfs none /mnt"]).output();
    match tried {
        Ok(output) if output.status.success() => {}
        Ok(output) => {
            let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Ok(Place::None(format!("no mount namespace: {reason}")));
        }
        Err(error) => return Ok(Place::None(format!("no mount namespace: {error}"))),
    }
    let status = unshare()
        .arg(std::env::current_exe()?)
        .args(["--exact", &current_test()?, "--nocapture"])
        .env(INSIDE, "1")
        .status()
        .context("run unshare")?;
    ensure!(status.success(), "in the namespace: {status}");
    Ok(Place::Done)
}

/// See the module.
#[derive(Debug)]
pub struct Disk {
    root: PathBuf,
}

impl Disk {
    /// Mounts an empty disk of `mib` MiB with room for `files` files at `root`, which is made. Inside only.
    pub fn mount(root: &Path, mib: u32, files: u32) -> Result<Self> {
        ensure!(std::env::var_os(INSIDE).is_some(), "disks are mounted in a namespace of the test's own");
        fs::create_dir_all(root)?;
        let options = format!("size={mib}m,nr_inodes={files}");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "none"]).arg(root).status()?;
        ensure!(mount.success(), "mount {}: {mount}", root.display());
        Ok(Self { root: root.to_owned() })
    }

    /// Where it is.
    pub fn root(&self) -> &Path {
        &self.root
    }

    fn others(&self) -> PathBuf {
        self.root.join("others")
    }

    /// Fills the disk, as another process would.
    pub fn fill(&self) -> Result<()> {
        let file = fs::File::options().create(true).append(true).open(self.others())?;
        loop {
            let space = statvfs(&self.root)?;
            let (free, length) = (space.f_bavail * space.f_frsize, file.metadata()?.len());
            // The process under test writes here too.
            match fallocate(&file, FallocateFlags::empty(), length, free.max(space.f_frsize)) {
                Err(Errno::NOSPC) if free == 0 => return Ok(()),
                Ok(()) | Err(Errno::NOSPC) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Creates as many files as fit, as another process would.
    pub fn use_up_files(&self) -> Result<()> {
        let many = self.root.join(FILES);
        fs::create_dir_all(&many)?;
        for n in 0_u64.. {
            match fs::File::create(many.join(n.to_string())) {
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// They remove it all again.
    pub fn empty(&self) -> Result<()> {
        for path in [self.others(), self.root.join(FILES)] {
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else if path.exists() {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

impl Drop for Disk {
    /// So that the folder above it can be removed. What still has files open there keeps them.
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.root).status();
    }
}
