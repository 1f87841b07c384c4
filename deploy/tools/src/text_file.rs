//! Reads text files that people have edited.

use std::io::{self, ErrorKind};
use std::path::Path;

use magnetar_common::text;

/// Returns a file's text without its byte order mark. The file may be UTF-8, or UTF-16 as PowerShell writes it.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = text::decode(&bytes).filter(|text| !text.contains('\0'));
    text.map(String::from).ok_or_else(|| {
        io::Error::new(ErrorKind::InvalidData, "unsupported text encoding; save the file as UTF-8")
    })
}

/// Returns the first line of a file that holds a password or another secret.
pub fn password(path: impl AsRef<Path>) -> io::Result<String> {
    text::password(&std::fs::read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Returns the advice for a text that is not valid TOML at `offset`, if its line has a character that cannot be seen.
pub(crate) fn invisible_cause(text: &str, offset: usize) -> Option<String> {
    let line = text.split('\n').nth(text.get(..offset)?.matches('\n').count())?;
    text::invisible_character(line).map(|character| format!("the line contains {character}, so type it anew"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_no_break_space_is_named_as_the_cause_of_an_error_in_its_line_only() {
        let cause =
            |text: &str| invisible_cause(text, text.parse::<toml::Table>().unwrap_err().span()?.start);
        assert!(cause("[broker]\nbind\u{a0}= 1\n").unwrap().contains("a no-break space"));
        assert_eq!(cause("# a\u{a0}comment\nbind =\n"), None);
    }
}
