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
