//! Reads text files that people have edited.

use std::io::{self, ErrorKind};
use std::path::Path;

use magnetar_common::text;

/// Returns a file's text without its byte order mark. The file may be UTF-8, or UTF-16 as PowerShell writes it.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = text::decode(&bytes).filter(|text| !text.contains('\0'));
    text.map(String::from).ok_or_else(|| {
        io::Error::new(ErrorKind::InvalidData, "unsupported text encoding; save the file as UTF-8")
    })
}

/// Returns the first line of a file that holds a password or another secret.
pub(crate) fn first_line(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read(path)?;
    let line = text.lines().next().filter(|line| !line.is_empty());
    line.map(str::to_owned).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "its first line is empty"))
}
