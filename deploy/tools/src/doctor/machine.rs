//! Checks the local machine: disk latency and space, resource limits, and ports.

use std::io;
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::text::{count, size};
use magnetar_common::{memory, open_files};

use super::Finding;

const SYNCS: usize = 100;
const SYNCS_WITHIN: Duration = Duration::from_secs(1);
/// Median disk sync latency above which the doctor warns. Every publish waits for a sync.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// The file system type of tmpfs (`TMPFS_MAGIC`).
const IN_MEMORY: rustix::fs::FsWord = 0x0102_1994;

/// Measures the sync latency and free space of the disk that holds `folder`, or its nearest existing
/// ancestor.
pub fn disk(folder: &Path) -> Vec<Finding> {
    let there = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    measure(there).unwrap_or_else(|error| {
        let seen = format!("cannot write to {}: {error}", folder.display());
        vec![
            Finding::new("disk", seen)
                .fail("run this command as the service's user, or choose another --data-dir"),
        ]
    })
}

fn measure(folder: &Path) -> io::Result<Vec<Finding>> {
    let file = tempfile::tempfile_in(folder)?;
    let clock = SystemClock::default();
    let mut times = Vec::new();
    while times.is_empty() || (times.len() < SYNCS && clock.now() < SYNCS_WITHIN) {
        let began = clock.now();
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        times.push(clock.now() - began);
    }
    times.sort_unstable();
    let usual = times[times.len() / 2];
    let worst = times[times.len() - 1];
    let space = rustix::fs::fstatvfs(&file)?;
    let free = space.f_bavail * space.f_frsize;
    let total = space.f_blocks * space.f_frsize;
    Ok(vec![
        Finding::new(
            "disk",
            format!("a sync in {} takes {usual:.1?}, at worst {worst:.1?}", folder.display()),
        )
        .warn_if(usual > SLOW_SYNC, "put the journal on a local SSD; every publish waits for a disk sync")
        .warn_if(
            rustix::fs::fstatfs(&file)?.f_type == IN_MEMORY,
            "use a directory on a disk; this one is in memory (tmpfs) and is lost on reboot",
        ),
        Finding::new("space", format!("{} of {} are free", size(free), size(total))).warn_if(
            free < total / 7,
            "free or add disk space before the bookie becomes read-only; `magnetar admin topics list \
             --sort size` shows the largest topics",
        ),
    ])
}

pub fn limits() -> Vec<Finding> {
    let files = open_files::limit();
    let bytes = memory::limit();
    vec![
        Finding::new("open files", count(files as u64)).warn_if(files < open_files::FEW, open_files::ADVICE),
        Finding::new("memory", size(bytes)).warn_if(
            bytes < memory::COMFORTABLE_BYTES,
            "provide at least 2 GiB; with less, buffers and caches are reduced",
        ),
    ]
}

/// Checks whether a server could listen on this loopback port.
pub fn port(port: u16) -> Finding {
    match TcpListener::bind(("127.0.0.1", port)) {
        Ok(_) => Finding::new("port", format!("{port} is free")),
        Err(error) => {
            let fix = format!("stop the process that `ss -ltnp 'sport = {port}'` shows, or use another port");
            Finding::new("port", format!("{port}: {error}")).fail(&fix)
        }
    }
}
