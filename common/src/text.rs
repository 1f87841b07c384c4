//! Formats sizes, ages and bytes for people, and suggests corrections for mistyped names.

use std::borrow::Cow;
use std::fmt::Write;

/// Maximum length of a name for which edit distances are computed. The cost grows with the product of the two
/// lengths.
const COMPARED_BYTES_MAX: usize = 128;

/// Returns up to three names from `known` of which `typed` may be a misspelling or a substring, closest
/// first.
pub fn similar<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let typos_max = (typed.len() / 3).clamp(1, 3);
    let lower = typed.to_lowercase();
    let distance = |name: &'a str| {
        let is_close = name.len().abs_diff(typed.len()) <= typos_max && typed.len() <= COMPARED_BYTES_MAX;
        let typos = is_close.then(|| strsim::osa_distance(&lower, &name.to_lowercase()));
        let part = (typed.len() >= 3 && name.contains(typed)).then_some(typos_max + 1);
        Some((typos.filter(|typos| *typos <= typos_max).or(part)?, name))
    };
    let mut found: Vec<_> = known.into_iter().filter(|name| *name != typed).filter_map(distance).collect();
    found.sort_by_key(|(distance, _)| *distance);
    found.dedup();
    found.into_iter().take(3).map(|(_, name)| name).collect()
}

/// Returns a suggestion such as "did you mean 'a' or 'b'?" if there are [`similar`] names.
pub fn did_you_mean<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let names = similar(typed, known);
    (!names.is_empty()).then(|| format!("did you mean '{}'?", names.join("' or '")))
}

/// Formats a byte count with a binary unit, such as `512 B` or `1.5 MiB`.
pub fn size(bytes: u64) -> String {
    match bytes.checked_ilog(1024).unwrap_or(0) {
        0 => format!("{bytes} B"),
        power => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1} {unit}", bytes as f64 / 1024_f64.powf(power.into()))
        }
    }
}

/// Formats a duration in the largest unit that fits at least twice, such as `90 s`, `5 min` or `3 d`.
pub fn age(seconds: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}

/// Formats a number with thousands separators, such as `1,234,567`.
pub fn count(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

/// Escapes control characters, so that user-supplied text can neither control a terminal nor break a line.
pub fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for letter in text.chars() {
        if is_terminal_control(letter) {
            line.extend(letter.escape_default());
        } else {
            line.push(letter);
        }
    }
    line
}

/// Makes any bytes safe to show on a terminal, and keeps line feeds and tabs.
///
/// Other control characters become JSON escapes, so a JSON document stays valid. Bytes that are not UTF-8 become `\xNN`.
pub fn for_terminal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\n' | '\t' => text.push(letter),
                '\r' => text.push_str("\\r"),
                _ if is_terminal_control(letter) => _ = write!(text, "\\u{:04x}", u32::from(letter)),
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Returns whether a character can affect a terminal. This includes Unicode's line separators and the
/// characters that change the text direction.
fn is_terminal_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Decodes a text file and drops its byte order mark. Accepts UTF-8, and UTF-16 with a byte order mark, which
/// Windows PowerShell writes.
pub fn decode(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (!is_malformed).then_some(text)
}

/// Returns whether a character is hard to see, or to tell from a space.
fn is_invisible(letter: char) -> bool {
    is_terminal_control(letter)
        || (letter.is_whitespace() && letter != ' ')
        || matches!(letter, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}'..='\u{2064}' | '\u{feff}')
}

/// Names the first invisible character in a text, apart from tabs and line ends.
pub fn invisible_character(text: &str) -> Option<String> {
    let letter = text.chars().find(|letter| is_invisible(*letter) && !"\t\r\n".contains(*letter))?;
    let kind = if letter == '\u{a0}' { "a no-break space" } else { "an invisible character" };
    Some(format!("{kind} (U+{:04X})", u32::from(letter)))
}

/// The reason why a file has no usable password. It never shows the password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordFileError {
    /// The file is in an unknown encoding.
    #[error("unsupported text encoding; save the file as UTF-8")]
    Encoding,
    /// The first line is empty.
    #[error("its first line is empty")]
    Empty,
    /// Nobody would type the space, but it may be part of the password.
    #[error(
        "its first line begins or ends with a space or a tab; remove that, or choose a password without it"
    )]
    OuterSpace,
    /// The line has a character that [`invisible_character`] names.
    #[error("its first line contains {0}; type the password anew")]
    Invisible(String),
}

/// Returns the password or other secret in the first line of a file.
pub fn password(file: &[u8]) -> Result<String, PasswordFileError> {
    let text = decode(file).filter(|text| !text.contains('\0')).ok_or(PasswordFileError::Encoding)?;
    let line =
        text.split(['\r', '\n']).next().filter(|line| !line.is_empty()).ok_or(PasswordFileError::Empty)?;
    if let Some(character) = invisible_character(line) {
        return Err(PasswordFileError::Invisible(character));
    }
    if line.trim() != line {
        return Err(PasswordFileError::OuterSpace);
    }
    Ok(line.to_owned())
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Decodes hexadecimal text, ignoring whitespace. Returns `None` if the text is malformed.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let mut digits = text.chars().filter(|letter| !letter.is_whitespace()).map(|letter| letter.to_digit(16));
    let mut bytes = Vec::with_capacity(text.len() / 2);
    while let Some(high) = digits.next() {
        bytes.push((high? * 16 + digits.next()??) as u8);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_rank_before_longer_names_and_unrelated_names_are_omitted() {
        let known = ["orders-eu", "payments", "Orders", "orders", "ordres"];
        assert_eq!(similar("orders", known), ["Orders", "ordres", "orders-eu"]);
        assert_eq!(did_you_mean("zebra", known), None);
    }

    #[test]
    fn a_password_is_read_as_it_looks_or_refused_with_the_cause() {
        for file in ["two words", "\u{feff}two words\r\n", "two words\r", "two words\n\na comment "] {
            assert_eq!(password(file.as_bytes()).as_deref(), Ok("two words"), "{file:?}");
        }
        for (file, cause) in [
            ("secret \n", "ends with a space"),
            ("\tsecret", "begins or ends"),
            ("secret\u{a0}\n", "a no-break space (U+00A0)"),
            ("sec\u{200b}ret", "an invisible character (U+200B)"),
            ("\nsecret", "empty"),
            ("s\0e\0", "encoding"),
        ] {
            let error = password(file.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{file:?}: {error}");
        }
    }

    #[test]
    fn numbers_are_short_at_both_ends_of_their_range() {
        assert_eq!([0, 1023, 1536, u64::MAX].map(size), ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]);
        assert_eq!([0, 119, 120, 172_800].map(age), ["0 s", "119 s", "2 min", "2 d"]);
        assert_eq!([999, 1_002_003].map(count), ["999", "1,002,003"]);
    }

    #[test]
    fn terminal_escapes_and_odd_length_hex_are_not_passed_through() {
        assert_eq!(printable("é\n\u{1b}[2J"), r"é\n\u{1b}[2J");
        assert_eq!(["00 fF", "0", "0g"].map(from_hex), [Some(vec![0, 255]), None, None]);
    }

    #[test]
    fn a_terminal_gets_text_lines_and_tabs_but_no_control_character() {
        assert_eq!(for_terminal("é\tb\n".as_bytes()), "é\tb\n");
        assert_eq!(for_terminal("\x1b[2J\r\x07\u{9b}\u{202e}".as_bytes()), r"\u001b[2J\r\u0007\u009b\u202e");
        assert_eq!(for_terminal(b"\x9b2J\xff"), r"\x9b2J\xff");
    }
}
