//! Reads many keys in pages, at a cost for each page that does not grow with their number.
//!
//! etcd walks the whole range of a request, however small its limit. Pages that all end with the prefix therefore cost
//! quadratic time. This scan asks only for the keys that begin like those of its last full page, and widens that range by
//! one character whenever it is exhausted.

use crate::metadata::{MetadataError, SharedMetadata, Value};

/// Maximum number of characters by which the range is narrowed. Widening it takes a request for each.
const NARROWING_MAX: usize = 128;

/// A scan of the keys with a prefix, in key order. Each page is read at another revision.
pub struct KeyScan {
    metadata: SharedMetadata,
    prefix_bytes: usize,
    page_size: usize,
    /// The prefix of the next request. It begins with the scan's prefix, and `last` begins with it.
    range: String,
    last: Option<String>,
    is_over: bool,
}

impl KeyScan {
    pub fn new(metadata: SharedMetadata, prefix: &str, page_size: usize) -> Self {
        let range = prefix.to_owned();
        KeyScan { metadata, prefix_bytes: prefix.len(), page_size, range, last: None, is_over: false }
    }

    /// Returns whether every key is known to have been returned.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns the next keys with their values. Any page may be short, and an empty one ends the scan. After an error,
    /// another call goes on at the same key. Cancel-safe.
    pub async fn next_page(&mut self) -> Result<Vec<(String, Value)>, MetadataError> {
        while !self.is_over {
            let page = self.metadata.scan(&self.range, self.last.as_deref(), self.page_size).await?;
            match (page.first(), page.last()) {
                (Some((first, _)), Some((last, _))) if page.len() == self.page_size => {
                    self.range = common_prefix(first, last).take(self.prefix_bytes + NARROWING_MAX).collect();
                }
                _ if self.range.len() == self.prefix_bytes => self.is_over = true,
                _ => _ = self.range.pop(),
            }
            if let Some((last, _)) = page.last() {
                self.last = Some(last.clone());
                return Ok(page);
            }
        }
        Ok(Vec::new())
    }
}

fn common_prefix(first: &str, last: &str) -> impl Iterator<Item = char> {
    first.chars().zip(last.chars()).take_while(|(one, other)| one == other).map(|(one, _)| one)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::metadata::{Expect, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn every_key_with_the_prefix_comes_once_and_in_order() {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let mut expected = Vec::new();
        for number in 0..120 {
            for suffix in ["", "/s", "-partition-0", "é", "è"] {
                expected.push(format!("/a/t{number}{suffix}"));
            }
        }
        expected.sort();
        for key in expected.iter().map(String::as_str).chain(["/a", "/a0", "/ab/t"]) {
            metadata.put(key, "x".into(), Expect::Missing).await.unwrap();
        }
        for page_size in [1, 2, 7, 600, 601] {
            let mut scan = KeyScan::new(Arc::clone(&metadata), "/a/", page_size);
            let mut found = Vec::new();
            loop {
                let page = scan.next_page().await.unwrap();
                if page.is_empty() {
                    break;
                }
                found.extend(page.into_iter().map(|(key, _)| key));
            }
            assert_eq!(found, expected, "pages of {page_size}");
        }
    }
}
