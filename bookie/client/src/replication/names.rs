//! Checks that a bookie id given by an operator exists: a mistyped one must not pass for that of a lost
//! bookie.

use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Value};
use magnetar_proto_bookkeeper::BookieId;
use std::fmt;

/// Ids listed in the error.
const TOLD_MAX: usize = 20;

/// The cluster knows no bookie of this name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownBookie {
    /// The name.
    pub bookie: BookieId,
    /// Those that it knows, sorted.
    pub known: Vec<String>,
}

impl fmt::Display for UnknownBookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the cluster of this metadata store knows no bookie {}", self.bookie)?;
        match self.known.len() {
            0 => write!(f, ", nor any other"),
            count if count > TOLD_MAX => {
                write!(f, "; it knows {} and {} more", self.known[..TOLD_MAX].join(", "), count - TOLD_MAX)
            }
            _ => write!(f, "; it knows {}", self.known.join(", ")),
        }
    }
}

impl std::error::Error for UnknownBookie {}

/// Why a cookie could not be read.
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    /// There is none.
    #[error(transparent)]
    Unknown(#[from] UnknownBookie),
    /// The store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// The record of a bookie's identity.
pub async fn cookie(store: &SharedMetadata, bookie: &BookieId) -> Result<Value, NameError> {
    match store.get(&layout::cookie(bookie)).await? {
        Some(cookie) => Ok(cookie),
        None => {
            let known = store.children(layout::COOKIES).await?;
            Err(UnknownBookie { bookie: bookie.clone(), known }.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_known_is_told_and_many_are_counted() {
        let unknown = |known: Vec<String>| {
            UnknownBookie { bookie: BookieId::new("b").expect("an id"), known }.to_string()
        };
        assert!(unknown(Vec::new()).ends_with("no bookie b, nor any other"));
        assert!(unknown(vec!["a:1".into(), "c:1".into()]).ends_with("no bookie b; it knows a:1, c:1"));
        let many = unknown((0..25).map(|number| format!("n{number}")).collect());
        assert!(many.ends_with("n18, n19 and 5 more"), "{many}");
    }
}
