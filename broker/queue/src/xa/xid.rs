//! Defines the id that a transaction manager gives to a branch. No IO.

use std::fmt;
use std::str::FromStr;

/// Maximum size of each of an xid's two ids, as XA defines it.
const ID_BYTES_MAX: usize = 64;

/// An xid. Its text is `FORMAT:GLOBAL:BRANCH`, with both ids in hexadecimal digits, and is part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Xid {
    format: i32,
    global: Vec<u8>,
    branch: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an xid is FORMAT:GLOBAL:BRANCH, with a number and two hexadecimal ids of at most 64 bytes")]
pub struct InvalidXid;

impl Xid {
    pub fn new(format: i32, global: &[u8], branch: &[u8]) -> Result<Xid, InvalidXid> {
        if global.len().max(branch.len()) > ID_BYTES_MAX {
            return Err(InvalidXid);
        }
        Ok(Xid { format, global: global.to_vec(), branch: branch.to_vec() })
    }

    pub fn format(&self) -> i32 {
        self.format
    }

    pub fn global(&self) -> &[u8] {
        &self.global
    }

    pub fn branch(&self) -> &[u8] {
        &self.branch
    }
}

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.format)?;
        for id in [&self.global, &self.branch] {
            f.write_str(":")?;
            for byte in id {
                write!(f, "{byte:02x}")?;
            }
        }
        Ok(())
    }
}

fn bytes_of(digits: &str) -> Result<Vec<u8>, InvalidXid> {
    let byte_at = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    (0..digits.len()).step_by(2).map(byte_at).collect::<Option<_>>().ok_or(InvalidXid)
}

impl FromStr for Xid {
    type Err = InvalidXid;

    fn from_str(text: &str) -> Result<Xid, InvalidXid> {
        let (format, ids) = text.split_once(':').ok_or(InvalidXid)?;
        let (global, branch) = ids.split_once(':').ok_or(InvalidXid)?;
        Xid::new(format.parse().map_err(|_| InvalidXid)?, &bytes_of(global)?, &bytes_of(branch)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_xid_is_read_from_its_text_and_other_texts_are_refused() {
        let xid = Xid::new(-7, &[0, 0xab], &[]).unwrap();
        assert_eq!(xid.to_string(), "-7:00ab:");
        assert_eq!("-7:00AB:".parse(), Ok(xid));
        for text in ["", "1:ab", "x:ab:cd", "1:abc:", "1:zz:", "1:é:", &format!("1:{}:", "00".repeat(65))] {
            assert_eq!(text.parse::<Xid>(), Err(InvalidXid), "{text}");
        }
    }
}
