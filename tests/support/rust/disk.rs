//! Provides small in-memory file systems that a test can fill completely and empty again.
//!
//! The test runs itself again in a mount namespace. Its mounts disappear with the namespace, even after a
//! crash, and affect nothing else. This needs root and `unshare`.

use crate::network::{NamespaceStatus, current_test};
use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Environment variable that is set inside the namespace.
const INSIDE: &str = "MAGNETAR_MOUNTS_INSIDE";

/// Name of the directory that is filled with files to exhaust the inodes.
const FILES: &str = "many";

/// Returns how often a test fills its disks. `MAGNETAR_FULL_DISKS` overrides the number.
pub fn fill_rounds() -> u32 {
    crate::env_number("MAGNETAR_FULL_DISKS", 2)
}

/// Runs the calling test again in a mount namespace, unless this process is already in one.
pub fn enter() -> Result<NamespaceStatus> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(NamespaceStatus::Inside);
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
            return Ok(NamespaceStatus::None(format!("no mount namespace: {reason}")));
        }
        Err(error) => return Ok(NamespaceStatus::None(format!("no mount namespace: {error}"))),
    }
    let status = unshare()
        .arg(std::env::current_exe()?)
        .args(["--exact", &current_test()?, "--nocapture"])
        .env(INSIDE, "1")
        .status()
        .context("run unshare")?;
    ensure!(status.success(), "in the namespace: {status}");
    Ok(NamespaceStatus::Done)
}

/// A tmpfs mount of limited size. Dropping it unmounts the file system.
#[derive(Debug)]
pub struct Disk {
    root: PathBuf,
}

impl Disk {
    /// Creates `root` and mounts an empty disk of `mib` MiB with `files` inodes there. Works only inside the
    /// namespace.
    pub fn mount(root: &Path, mib: u32, files: u32) -> Result<Self> {
        ensure!(
            std::env::var_os(INSIDE).is_some(),
            "disks can only be mounted inside the test's mount namespace"
        );
        fs::create_dir_all(root)?;
        let options = format!("size={mib}m,nr_inodes={files}");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "none"]).arg(root).status()?;
        ensure!(mount.success(), "mount {}: {mount}", root.display());
        Ok(Self { root: root.to_owned() })
    }

    /// Returns the mount point.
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
            let free = space.f_bavail * space.f_frsize;
            let length = file.metadata()?.len();
            // The process under test also writes to this disk, so the free space can change.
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

    /// Removes the files that [`fill`](Self::fill) and [`use_up_files`](Self::use_up_files) created.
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
    /// Unmounts lazily, so that the parent directory can be removed. Processes keep the files that they have
    /// open.
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.root).status();
    }
}
