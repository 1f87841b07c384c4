//! Compiles the regular expressions of selectors, within limits on their size.
//!
//! The engine never backtracks, so a search takes at most the size of the expression times the length of the text. As in Java,
//! `\w`, `\d`, `\s` and `(?i)` cover only ASCII. A selector keeps no compiled expression, so it needs no memory for one.

use regex_lite::{Regex, RegexBuilder};

const PATTERN_BYTES_MAX: usize = 1 << 10;
/// Maximum number of capturing groups. Each state of a search has memory for all of them.
const GROUPS_MAX: usize = 16;
/// The limits on the compiled size that are tried in turn. The first that fits sets the cost of a search.
const COMPILED_BYTES: [usize; 3] = [512, 2 << 10, 16 << 10];
/// The size of one state of a compiled expression.
const STATE_BYTES: usize = 32;

pub(super) struct Compiled {
    pub(super) regex: Regex,
    /// The most work that a search does for one byte of its text.
    pub(super) steps_per_byte: usize,
}

/// Returns the reason for the user if the expression cannot be used.
pub(super) fn compile(pattern: &str) -> Result<Compiled, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("the regular expression is longer than {PATTERN_BYTES_MAX} bytes"));
    }
    let mut reason = String::new();
    for bytes_max in COMPILED_BYTES {
        match RegexBuilder::new(pattern).size_limit(bytes_max).build() {
            // The whole match counts as a group too.
            Ok(regex) if regex.captures_len() > GROUPS_MAX + 1 => {
                return Err(format!("the regular expression has more than {GROUPS_MAX} capturing groups"));
            }
            Ok(regex) => return Ok(Compiled { regex, steps_per_byte: bytes_max / STATE_BYTES }),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(format!("the regular expression cannot be used: {reason}"))
}
