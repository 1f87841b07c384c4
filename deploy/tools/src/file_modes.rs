//! Keeps other users of the machine from reading backups and exported files.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::{FileType, Mode, fchmod, fstat};

/// Removes the permissions of the users that are neither the owner of a file nor in its group.
pub fn close_to_others(file: impl AsFd) -> io::Result<()> {
    let mode = Mode::from_raw_mode(fstat(&file)?.st_mode);
    if mode.intersects(Mode::RWXO) {
        fchmod(file, mode - Mode::RWXO)?;
    }
    Ok(())
}

/// Closes the new file to which a shell has redirected standard output, if there is one.
pub fn close_redirected_output() {
    let is_new_file = fstat(io::stdout()).is_ok_and(|file| {
        FileType::from_raw_mode(file.st_mode) == FileType::RegularFile && file.st_size == 0
    });
    if is_new_file {
        // The file may belong to another user, who then decides who reads it.
        _ = close_to_others(io::stdout());
    }
}
