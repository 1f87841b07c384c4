//! Pages through keys that contain consecutive numbers, such as the keys of ledgers.
//!
//! etcd 3.4 walks the whole key range of a request, whatever its limit, so pages with an open end take quadratic time. After
//! its first full page, this scan therefore asks for one group of a few thousand numbers at a time. It asks for an open end
//! again only after an empty group.

use crate::metadata::{MetadataError, SharedMetadata, Value};

/// Maximum number of keys in one page.
pub const PAGE_SIZE: usize = 500;

/// Describes how keys form groups. A group is named by the prefix of its keys.
#[derive(Clone, Copy)]
pub struct Grouping {
    /// Returns the group of a key, or `None` if the key has no number.
    pub group_of: fn(&str) -> Option<String>,
    /// Returns the group that follows a group, or `None` if that is unknown. The scan skips any keys between the two.
    pub next_group: fn(&str) -> Option<String>,
}

/// A scan over the numbered keys that start with a prefix, in key order.
pub struct DenseScan {
    prefix: String,
    grouping: Grouping,
    /// The last key that was returned.
    after: Option<String>,
    /// The group to which the next request is limited.
    group: Option<String>,
    is_finished: bool,
}

impl DenseScan {
    /// Creates a scan that starts at the first key.
    pub fn new(prefix: String, grouping: Grouping) -> Self {
        Self { prefix, grouping, after: None, group: None, is_finished: false }
    }

    /// Returns whether every key has been returned.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Reads the next page, which may be empty. After an error, calling this again retries the same page. Cancel-safe.
    pub async fn next_page(&mut self, store: &SharedMetadata) -> Result<Vec<(String, Value)>, MetadataError> {
        let prefix = self.group.as_deref().unwrap_or(&self.prefix);
        let page = store.scan(prefix, self.after.as_deref(), PAGE_SIZE).await?;
        if let Some((last, _)) = page.last() {
            self.after = Some(last.clone());
        }
        if page.len() == PAGE_SIZE {
            self.group = self.after.as_deref().and_then(self.grouping.group_of);
        } else if let Some(group) = self.group.take() {
            let has_keys = self.after.as_ref().is_some_and(|last| last.starts_with(&group));
            self.group = (self.grouping.next_group)(&group).filter(|_| has_keys);
        } else {
            self.is_finished = true;
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{Expect, MemoryStore};
    use bytes::Bytes;
    use std::sync::Arc;

    #[tokio::test]
    async fn only_the_start_and_each_gap_need_a_request_with_an_open_end() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        let keys = Vec::from_iter((0..3000).chain(7000..8700).map(|number| format!("/n/{number:04}")));
        for key in &keys {
            store.put(key, Bytes::new(), Expect::Any).await.expect("put");
        }
        let grouping = Grouping {
            group_of: |key| Some(key[..4].to_owned()),
            next_group: |group| Some(format!("/n/{}", group[3..].parse::<u8>().ok()? + 1)),
        };
        let mut scan = DenseScan::new("/n/".to_owned(), grouping);
        let mut found = Vec::new();
        let mut open_ends = 0;
        while !scan.is_finished() {
            open_ends += usize::from(scan.group.is_none());
            found.extend(scan.next_page(&store).await.expect("a page").into_iter().map(|(key, _)| key));
        }
        assert_eq!(found, keys);
        assert_eq!(open_ends, 3);
    }
}
