//! Lists a key range in pages, all of which are read at the same revision.

use super::super::Result;
use super::super::error::MetadataError;
use super::super::ops::Value;
use super::combiner::{Combiner, PageRequest, Part, Sending, wrong_response};
use super::link::{Link, no_header};
use super::transaction::version_of;
use crate::metadata::LeaseId;
use bytes::Bytes;
use etcd_client::{KeyValue, KvClient, TxnOpResponse};
use std::collections::BTreeSet;

/// Number of keys per page when only keys are listed.
const NAMES_PAGE: usize = 1000;
/// Number of keys per page when values are listed. It is small enough for the maximum response size, and
/// large enough to keep round trips few.
const VALUES_PAGE: usize = 128;
/// Maximum number of attempts at a listing whose revision is compacted while it is read. The shipped etcd
/// keeps a revision for at least a minute.
const LIST_ATTEMPTS_MAX: usize = 3;

/// Converts an etcd key-value pair into a [`Value`].
pub(super) fn value_of(found: KeyValue) -> Value {
    let version = version_of(&found);
    let lease = Some(found.lease()).filter(|lease| *lease != 0).map(LeaseId);
    Value { bytes: Bytes::from(found.into_key_value().1), version, lease }
}

pub(super) fn key_of(found: &KeyValue) -> Result<String> {
    let text = found.key_str().map(str::to_owned);
    text.map_err(|_| MetadataError::Corrupt(format!("etcd: a key is not valid UTF-8: {:?}", found.key())))
}

/// Returns the smallest key that is greater than every key with this prefix. If there is none, returns "\0",
/// which etcd reads as an unbounded range end.
fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

fn just_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A paged listing of the keys in `[from, end)`, at the revision of its first page.
struct Listing<'a> {
    link: &'a Link,
    reads: &'a Combiner,
    from: Vec<u8>,
    end: Vec<u8>,
    revision: Option<i64>,
}

/// The result of reading one page of a listing.
enum Page {
    Read {
        found: Vec<KeyValue>,
        more: bool,
    },
    /// The listing's revision was compacted, so the remaining pages cannot be read.
    Compacted,
}

impl<'a> Listing<'a> {
    fn new(link: &'a Link, reads: &'a Combiner, from: Vec<u8>, end: Vec<u8>) -> Self {
        Self { link, reads, from, end, revision: None }
    }

    /// Reads up to `limit` keys. The first page may be shorter although more keys follow.
    async fn page(&mut self, limit: usize, has_values: bool) -> Result<Page> {
        let request = PageRequest { from: self.from.clone(), end: self.end.clone(), limit, has_values };
        let part = || self.revision.is_none().then(|| Part::page(&request));
        let _permit = match self.reads.send(part).await? {
            Sending::Alone { _permit } => _permit,
            Sending::Combined { response, revision } => {
                let TxnOpResponse::Get(mut response) = *response else { return Err(wrong_response()) };
                self.revision = Some(revision);
                return Ok(Page::Read { more: response.more(), found: response.take_kvs() });
            }
        };
        let options = request.options().with_revision(self.revision.unwrap_or(0));
        let read = |mut kv: KvClient| {
            let from = self.from.clone();
            let options = options.clone();
            async move { kv.get(from, Some(options)).await }
        };
        let Some(mut response) = self.link.send_at_revision(read).await? else { return Ok(Page::Compacted) };
        // The header has the cluster's newest revision, which is the revision that was read only for the
        // first page.
        let newest = response.header().ok_or_else(no_header)?.revision();
        self.revision.get_or_insert(newest);
        Ok(Page::Read { more: response.more(), found: response.take_kvs() })
    }
}

/// Runs a listing, and restarts it from the beginning if its revision is compacted meanwhile.
async fn restarting<T, F: Future<Output = Result<Option<T>>>>(list: impl Fn() -> F) -> Result<T> {
    for _ in 0..LIST_ATTEMPTS_MAX {
        if let Some(listed) = list().await? {
            return Ok(listed);
        }
    }
    Err(MetadataError::Unavailable(
        "etcd: a listing failed repeatedly because its revision was compacted while it was being read".into(),
    ))
}

/// Implements [`MetadataStore::children`](super::super::MetadataStore::children). The rest of a child's
/// subtree is skipped at the end of each page, so a large subtree costs at most one page.
pub(super) async fn children(link: &Link, reads: &Combiner, key: &str) -> Result<Vec<String>> {
    let prefix = format!("{}/", key.trim_end_matches('/'));
    restarting(|| children_once(link, reads, &prefix)).await
}

async fn children_once(link: &Link, reads: &Combiner, prefix: &str) -> Result<Option<Vec<String>>> {
    let mut listing = Listing::new(link, reads, prefix.into(), after_prefix(prefix.as_bytes()));
    let mut names = BTreeSet::new();
    loop {
        let Page::Read { found, more } = listing.page(NAMES_PAGE, false).await? else { return Ok(None) };
        let mut next = None;
        for key in &found {
            let key = key_of(key)?;
            let below = &key[prefix.len()..];
            let name = below.split('/').next().unwrap_or(below);
            // '0' follows '/' in ASCII, so all keys below the child sort before "<child>0".
            let skipped = format!("{prefix}{name}0").into_bytes();
            next = Some(if name.len() < below.len() { skipped } else { just_after(key.as_bytes()) });
            names.insert(name.to_owned());
        }
        match next {
            Some(next) if more => listing.from = next,
            _ => return Ok(Some(names.into_iter().collect())),
        }
    }
}

/// Implements [`MetadataStore::scan`](super::super::MetadataStore::scan) with paged reads at one revision.
pub(super) async fn scan(
    link: &Link,
    reads: &Combiner,
    prefix: &str,
    start_after: Option<&str>,
    limit: usize,
) -> Result<Vec<(String, Value)>> {
    let from = match start_after {
        Some(key) if key >= prefix => just_after(key.as_bytes()),
        _ if prefix.is_empty() => vec![0],
        _ => prefix.into(),
    };
    let end = after_prefix(prefix.as_bytes());
    if limit == 0 || (end != [0] && from >= end) {
        return Ok(Vec::new());
    }
    restarting(|| scan_once(Listing::new(link, reads, from.clone(), end.clone()), limit)).await
}

async fn scan_once(mut listing: Listing<'_>, limit: usize) -> Result<Option<Vec<(String, Value)>>> {
    let mut all: Vec<(String, Value)> = Vec::new();
    loop {
        let page = VALUES_PAGE.min(limit - all.len());
        let Page::Read { found, more } = listing.page(page, true).await? else { return Ok(None) };
        for found in found {
            all.push((key_of(&found)?, value_of(found)));
        }
        match all.last() {
            Some((last, _)) if more && all.len() < limit => listing.from = just_after(last.as_bytes()),
            _ => return Ok(Some(all)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_is_the_first_key_behind_it() {
        assert_eq!(after_prefix(b"/a/"), b"/a0");
        assert_eq!(after_prefix(b"a\xff\xff"), b"b");
        assert_eq!(after_prefix(b""), b"\0");
        assert_eq!(after_prefix(b"\xff"), b"\0");
    }
}
