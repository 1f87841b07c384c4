//! What this machine gives a process: disk, limits, ports.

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
/// Every receipt waits for a sync.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// `TMPFS_MAGIC`.
const IN_MEMORY: rustix::fs::FsWord = 0x0102_1994;

/// Of the folder, or of the one that it would be made in.
pub(crate) fn disk(folder: &Path) -> Vec<Finding> {
    let there = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    measure(there).unwrap_or_else(|error| {
        let seen = format!("{} cannot be written: {error}", folder.display());
        vec![
            Finding::new("disk", seen)
                .fail("run this as the user of the service, or name another --data-dir"),
        ]
    })
}

fn measure(folder: &Path) -> io::Result<Vec<Finding>> {
    let (file, clock, mut times) = (tempfile::tempfile_in(folder)?, SystemClock::default(), Vec::new());
    while times.is_empty() || (times.len() < SYNCS && clock.now() < SYNCS_WITHIN) {
        let began = clock.now();
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        times.push(clock.now() - began);
    }
    times.sort_unstable();
    let (usual, worst, space) =
        (times[times.len() / 2], times[times.len() - 1], rustix::fs::fstatvfs(&file)?);
    let (free, total) = (space.f_bavail * space.f_frsize, space.f_blocks * space.f_frsize);
    Ok(vec![
        Finding::new(
            "disk",
            format!("a sync in {} takes {usual:.1?}, at worst {worst:.1?}", folder.display()),
        )
        .warn_if(usual > SLOW_SYNC, "put the journal on a local SSD: every receipt waits for a sync")
        .warn_if(
            rustix::fs::fstatfs(&file)?.f_type == IN_MEMORY,
            "use a folder on a disk: this one is in memory, and gone after a reboot",
        ),
        Finding::new("space", format!("{} of {} are free", size(free), size(total))).warn_if(
            free < total / 7,
            "free or add space before the bookie turns read-only: `magnetar admin topics list --sort size`",
        ),
    ])
}

pub(crate) fn limits() -> Vec<Finding> {
    let (files, bytes) = (open_files::limit(), memory::limit());
    vec![
        Finding::new("open files", count(files as u64))
            .warn_if(files < crate::FEW_OPEN_FILES, open_files::ADVICE),
        Finding::new("memory", size(bytes)).warn_if(
            bytes < memory::COMFORTABLE_BYTES,
            "give it 2 GiB; with less, buffers and caches are smaller",
        ),
    ]
}

/// Whether a role could listen there.
pub(crate) fn port(port: u16) -> Finding {
    match TcpListener::bind(("127.0.0.1", port)) {
        Ok(_) => Finding::new("port", format!("{port} is free")),
        Err(error) => {
            let cure = format!("stop what `ss -ltnp 'sport = {port}'` shows, or use other ports");
            Finding::new("port", format!("{port}: {error}")).fail(&cure)
        }
    }
}
