//! Compacts and defragments etcd, as operators do periodically, and counts its keys.
//!
//! The soak's fault injection uses this module. It must not depend on the meaning of a key.

use anyhow::{Context, Result};
use etcd_client::{Client, CompactionOptions, GetOptions};
use std::collections::BTreeMap;

/// The number of keys for each key pattern. A pattern is a key with every number replaced by `#`.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyCounts(BTreeMap<String, i64>);

impl KeyCounts {
    /// Returns the patterns that have more keys than in `earlier`, with the increase.
    pub(super) fn more_than(&self, earlier: &Self) -> Vec<(String, i64)> {
        let more = |(key, count): (&String, &i64)| (key.clone(), count - earlier.0.get(key).unwrap_or(&0));
        self.0.iter().map(more).filter(|(_, more)| *more > 0).collect()
    }
}

/// Compacts and defragments etcd, and returns its key counts.
pub(super) async fn compact(address: &str) -> Result<KeyCounts> {
    let mut client = Client::connect([address], None).await?;
    let all = client.get("", Some(GetOptions::new().with_all_keys().with_keys_only())).await?;
    let revision = all.header().context("a header")?.revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    client.defragment().await?;
    let mut key_counts = KeyCounts::default();
    for key in all.kvs() {
        *key_counts.0.entry(shape(key.key_str()?)).or_default() += 1;
    }
    Ok(key_counts)
}

fn shape(key: &str) -> String {
    let mut shape = String::new();
    for letter in key.chars() {
        match letter {
            '0'..='9' if shape.ends_with('#') => {}
            '0'..='9' => shape.push('#'),
            _ => shape.push(letter),
        }
    }
    shape
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_differ_in_numbers_only_are_counted_together() {
        let key_counts = |keys: &[&str]| {
            let mut key_counts = KeyCounts::default();
            for key in keys {
                *key_counts.0.entry(shape(key)).or_default() += 1;
            }
            key_counts
        };
        let earlier = key_counts(&["/l/00/L0001", "/t"]);
        let later = key_counts(&["/l/00/L0001", "/l/00/L0002", "/t"]);
        assert_eq!(later.more_than(&earlier), [("/l/#/L#".to_owned(), 1)]);
    }
}
