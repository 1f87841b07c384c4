//! Finds and stops the processes of a local cluster, which outlive the command that has started them.
//!
//! A process id can be reused, so a pid file alone proves nothing. A process belongs to the cluster only while its
//! standard output or standard error is the file of its name in the cluster's directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use rustix::process::{Pid, Signal, kill_process};

use super::directory::{Directory, Lock};
use super::layout::Name;
use crate::output;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which SIGKILL follows SIGTERM. It exceeds a broker's longest graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the last threads of an exiting process to close its sockets.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that was running as a member of the cluster when it was found.
pub(super) struct Process {
    name: Name,
    pid: Pid,
    /// The files of its standard output and standard error.
    outputs: [PathBuf; 2],
}

impl Process {
    pub(super) fn find(directory: &Directory, name: Name) -> Option<Process> {
        let pid: i32 = fs::read_to_string(directory.file(name, "pid")).ok()?.trim().parse().ok()?;
        Process::with_pid(directory, name, pid)
    }

    fn with_pid(directory: &Directory, name: Name, pid: i32) -> Option<Process> {
        let pid = Pid::from_raw(pid.max(0))?;
        let outputs = [directory.file(name, "out"), directory.file(name, "log")];
        Some(Process { name, pid, outputs }).filter(Process::is_member)
    }

    pub(super) fn pid(&self) -> i32 {
        self.pid.as_raw_pid()
    }

    fn is_member(&self) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        (1..).zip(&self.outputs).any(|(descriptor, output)| {
            let open = identity(Path::new(&format!("/proc/{}/fd/{descriptor}", self.pid())));
            open.is_some() && open == identity(output)
        })
    }

    /// Returns whether all threads have ended. A process that its parent has not reaped remains as one zombie thread.
    fn has_exited(&self) -> bool {
        let Ok(status) = fs::read_to_string(format!("/proc/{}/status", self.pid())) else { return true };
        status.contains("State:\tZ") && status.contains("Threads:\t1\n")
    }

    fn signal(&self, signal: Signal) {
        if self.is_member() {
            // If this fails, the process has just exited, or the caller's wait times out.
            let _ = kill_process(self.pid, signal);
        }
    }
}

/// Fails on a system on which [`Process::find`] would take every process for stopped.
pub(super) fn check_system() -> Result<()> {
    ensure!(
        Path::new("/proc/self/fd").is_dir(),
        "a local cluster needs Linux with /proc; use `magnetar standalone`"
    );
    Ok(())
}

/// Returns whether a member runs. Its pid file is written if the command that started it was killed before it could do so.
pub(super) fn adopt(directory: &Directory, name: Name) -> bool {
    let Ok(entries) = fs::read_dir("/proc") else { return false };
    let mut pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let Some(process) = pids.find_map(|pid| Process::with_pid(directory, name, pid)) else { return false };
    fs::write(directory.file(name, "pid"), format!("{}\n", process.pid())).is_ok()
}

/// Stops the controller. That needs no lock, because the controller may hold it.
pub(super) async fn stop_controller(directory: &Directory) -> Result<()> {
    match Process::find(directory, Name::CONTROLLER) {
        Some(process) => stop_one(&process).await,
        None => Ok(()),
    }
}

/// Stops those of the named processes that run, in reverse order.
pub(super) async fn stop(directory: &Directory, names: &[Name], _lock: &Lock) -> Result<()> {
    for name in names.iter().rev() {
        if let Some(process) = Process::find(directory, *name) {
            stop_one(&process).await?;
        }
        let _ = fs::remove_file(directory.file(*name, "pid"));
    }
    Ok(())
}

async fn stop_one(process: &Process) -> Result<()> {
    let name = process.name;
    process.signal(Signal::TERM);
    // A paused process handles SIGTERM only after it continues.
    process.signal(Signal::CONT);
    if !wait_until(STOP_TIMEOUT, || !process.is_member()).await {
        output::error(&format!("{name} did not exit within {} s; killing it", STOP_TIMEOUT.as_secs()));
        process.signal(Signal::KILL);
    }
    wait_until(EXIT_TIMEOUT, || process.has_exited()).await;
    ensure!(!process.is_member(), "{name} (pid {}) could not be stopped", process.pid());
    Ok(())
}

/// Returns whether the condition has come true in time.
async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let clock = SystemClock::default();
    while !condition() {
        if clock.now() > timeout {
            return false;
        }
        clock.sleep(POLL_INTERVAL).await;
    }
    true
}
