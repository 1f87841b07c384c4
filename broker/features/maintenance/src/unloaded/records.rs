//! Reads the records of a namespace's topics in pages, so that one request covers hundreds of records instead
//! of one topic.

use std::collections::BTreeMap;

use magnetar_broker_log::cursor::StoredCursor;
use magnetar_common::key_scan::KeyScan;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Value};
use magnetar_common::topic_name::{NamespaceName, TopicName, decode, encode};

/// Number of records per read. Most records have about a hundred bytes, but a cursor's can have tens of KiB.
const PAGE_SIZE: usize = 256;

/// The metadata records of one topic. Cursors that cannot be decoded are omitted, and are reported when the
/// topic is loaded.
#[derive(Debug, Default)]
pub struct TopicRecords {
    /// The managed ledger's record, or `None` if only the cursors of a partly deleted topic remain.
    pub ledgers: Option<Value>,
    pub cursors: Vec<StoredCursor>,
}

impl TopicRecords {
    pub async fn read(metadata: &SharedMetadata, topic: &TopicName) -> Result<Self, MetadataError> {
        let key = layout::managed_ledger(&topic.managed_ledger_name());
        let ledgers = metadata.get(&key).await?;
        let prefix = format!("{key}/");
        let found = metadata.scan(&prefix, None, usize::MAX).await?;
        let cursors =
            found.into_iter().filter_map(|(key, head)| StoredCursor::new(&key[prefix.len()..], head).ok());
        Ok(TopicRecords { ledgers, cursors: cursors.collect() })
    }
}

/// A paged reader of the records of a namespace's topics with one scheme.
pub struct Pages {
    scan: KeyScan,
    namespace: NamespaceName,
    scheme: &'static str,
    /// The parent key of the topics, with its '/'.
    prefix: String,
    /// The topics whose records may be incomplete, by encoded name. The key of `t-1` sorts between `t` and
    /// the cursors of `t`, so a topic's records are not contiguous.
    begun: BTreeMap<String, TopicRecords>,
    is_over: bool,
}

impl Pages {
    pub fn new(metadata: SharedMetadata, namespace: NamespaceName, scheme: &'static str) -> Self {
        Self::starting_with(metadata, namespace, scheme, "")
    }

    /// Creates a reader of the topics whose local names begin with `start`.
    pub(super) fn starting_with(
        metadata: SharedMetadata,
        namespace: NamespaceName,
        scheme: &'static str,
        start: &str,
    ) -> Self {
        let prefix = format!("{}/", layout::managed_ledgers_of(&namespace, scheme));
        let scan = KeyScan::new(metadata, &format!("{prefix}{}", encode(start)), PAGE_SIZE);
        Pages { scan, namespace, scheme, prefix, begun: BTreeMap::new(), is_over: false }
    }

    /// Reads the next page and returns the topics whose records are now complete. Returns `None` after the
    /// last page.
    pub async fn next(&mut self) -> Result<Option<Vec<(TopicName, TopicRecords)>>, MetadataError> {
        if self.is_over {
            return Ok(None);
        }
        let page = self.scan.next_page().await?;
        self.is_over = page.is_empty();
        let last = page.last().map(|(key, _)| key[self.prefix.len()..].to_owned());
        for (key, value) in page {
            let child = &key[self.prefix.len()..];
            let (topic, cursor) =
                child.split_once('/').map_or((child, None), |(topic, cursor)| (topic, Some(cursor)));
            let records = self.begun.entry(topic.to_owned()).or_default();
            match cursor {
                None => records.ledgers = Some(value),
                Some(cursor) => records.cursors.extend(StoredCursor::new(cursor, value).ok()),
            }
        }
        // '0' is the character after '/', so all of a topic's cursor keys sort before its name with that suffix.
        let is_complete = |name: &String, _: &mut TopicRecords| {
            last.as_ref().is_none_or(|last| *last >= format!("{name}0"))
        };
        let mut complete = Vec::new();
        for (name, records) in self.begun.extract_if(.., is_complete) {
            let topic = decode(&name)
                .and_then(|local| TopicName::of_scheme(self.scheme, self.namespace.clone(), &local).ok());
            complete.extend(topic.map(|topic| (topic, records)));
        }
        Ok(Some(complete))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_common::metadata::{Expect, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn every_topic_comes_once_and_with_all_of_its_cursors() {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let put = async |key: String| _ = metadata.put(&key, "x".into(), Expect::Missing).await.unwrap();
        let mut expected = BTreeMap::new();
        for n in 0..150 {
            for suffix in ["", "-partition-0", ".x", "a", "é"] {
                let topic: TopicName = format!("persistent://a/b/t{n}{suffix}").parse().unwrap();
                let name = topic.managed_ledger_name();
                put(layout::managed_ledger(&name)).await;
                for cursor in 0..n % 4 {
                    put(layout::cursor(&name, &format!("s/{cursor}"))).await;
                }
                expected.insert(topic, n % 4);
            }
        }
        put(layout::managed_ledger("a/bc/persistent/other")).await;
        let mut pages =
            Pages::new(Arc::clone(&metadata), NamespaceName::new("a", "b").unwrap(), "persistent");
        let mut found = BTreeMap::new();
        while let Some(topics) = pages.next().await.unwrap() {
            for (topic, records) in topics {
                assert!(records.ledgers.is_some());
                assert_eq!(found.insert(topic, records.cursors.len()), None);
            }
        }
        assert_eq!(found, expected);
    }
}
