//! Defines the bookie id, an opaque string that defaults to `host:port`.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

/// Maximum length of a bookie id, which is used as a file name and in metadata keys.
const MAX_BYTES: usize = 255;

/// A name that cannot be a bookie id, because read-only bookies register in a directory with this name.
const RESERVED: &str = "readonly";

/// A validated bookie id. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BookieId(Arc<str>);

/// The error when a string is not a valid bookie id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid bookie id: use 1 to 255 letters, digits or . - _ : characters, and not the \
     reserved name {RESERVED:?}"
)]
pub struct InvalidBookieId {
    /// The rejected string.
    pub text: String,
}

impl BookieId {
    /// Validates a bookie id. The allowed characters are those of Apache BookKeeper: letters, digits, `.`,
    /// `-`, and the ASCII range from `:` to `_`.
    pub fn new(text: &str) -> Result<Self, InvalidBookieId> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b':'..=b'_');
        let valid =
            !text.is_empty() && text.len() <= MAX_BYTES && text != RESERVED && text.bytes().all(allowed);
        if valid { Ok(Self(text.into())) } else { Err(InvalidBookieId { text: text.to_owned() }) }
    }

    /// Returns the id as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BookieId {
    type Err = InvalidBookieId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::new(text)
    }
}

impl Deref for BookieId {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for BookieId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for BookieId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_or_a_plain_name_is_valid() {
        for text in ["127.0.0.1:3181", "bookie-1", "a.b_c:1", "[::1]:3181"] {
            assert_eq!(BookieId::new(text).unwrap().as_str(), text);
        }
    }

    #[test]
    fn ids_that_would_break_a_key_or_a_path_are_rejected() {
        for text in ["", "readonly", "a/b", "a b", "ä", "a\tb", &"x".repeat(256)] {
            assert!(BookieId::new(text).is_err(), "{text:?}");
        }
    }
}
