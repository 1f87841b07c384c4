//! Checks that a bookie id from an operator exists, so that a mistyped id is not mistaken for a lost bookie.

use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Value};
use magnetar_proto_bookkeeper::BookieId;
use std::fmt;

/// Maximum number of known bookie ids that the error message lists.
const LISTED_MAX: usize = 20;

/// The error when the cluster has no bookie with the given id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownBookie {
    /// The bookie id that was not found.
    pub bookie: BookieId,
    /// The ids of the cluster's bookies, sorted.
    pub known: Vec<String>,
}

impl fmt::Display for UnknownBookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bookie {} does not exist in this cluster", self.bookie)?;
        match self.known.len() {
            0 => write!(f, "; the metadata store lists no bookies"),
            count if count > LISTED_MAX => {
                write!(
                    f,
                    "; known bookies: {} and {} more",
                    self.known[..LISTED_MAX].join(", "),
                    count - LISTED_MAX
                )
            }
            _ => write!(f, "; known bookies: {}", self.known.join(", ")),
        }
    }
}

impl std::error::Error for UnknownBookie {}

/// An error from reading a bookie's cookie.
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    /// The cluster has no cookie for this bookie id.
    #[error(transparent)]
    Unknown(#[from] UnknownBookie),
    /// A request to the metadata store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Reads a bookie's cookie, which is its identity record in the metadata store.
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
    fn the_error_lists_known_bookies_up_to_a_limit() {
        let unknown = |known: Vec<String>| {
            UnknownBookie { bookie: BookieId::new("b").expect("an id"), known }.to_string()
        };
        assert!(
            unknown(Vec::new())
                .ends_with("bookie b does not exist in this cluster; the metadata store lists no bookies")
        );
        assert!(
            unknown(vec!["a:1".into(), "c:1".into()])
                .ends_with("bookie b does not exist in this cluster; known bookies: a:1, c:1")
        );
        let many = unknown((0..25).map(|number| format!("n{number}")).collect());
        assert!(many.ends_with("n18, n19 and 5 more"), "{many}");
    }
}
