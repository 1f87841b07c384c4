//! Keeps a managed ledger's record small by moving its oldest ledgers to immutable pages in the metadata store.
//!
//! The record then begins with a pseudo-ledger of id -1, whose properties list the pages. A release that does not know
//! pages rejects such a record, instead of skipping the ledgers in them.
//!
//! A page is written before the record that lists it, and is deleted after the record that stops listing it. A crash
//! in between leaves an unused page, which the next owner deletes.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::{KeyValue, ManagedLedgerInfo, managed_ledger_info};
use prost::Message;

use super::error::MlError;
use super::info::{Record, encode_ledger};
use super::ledger_list::{LedgerInfo, LedgerState};

/// The parent key of the pages, which are stored as `<managed ledger>/<page>`.
pub const PAGES: &str = "/magnetar/ledger-pages";

/// Size of a record at which its first pages are created. Smaller records stay readable for older releases.
const UNPAGED_BYTES_MAX: usize = 160 << 10;

const LEDGERS_PER_PAGE: usize = 256;

/// Number of the newest ledgers that always stay in the record.
const LEDGERS_IN_RECORD_MIN: usize = 128;

const PAGE_LIST_ID: i64 = -1;

/// Maximum number of concurrent requests for the pages of one managed ledger.
const CONCURRENCY: usize = 8;

/// The pages that a stored record lists, oldest first.
#[derive(Clone, Default)]
pub(super) struct Pages {
    pages: Vec<Page>,
    /// Number of pages that this owner has created. With the owner's id, it makes their names unique.
    created: u64,
}

#[derive(Clone)]
struct Page {
    name: String,
    /// The ledgers that the page still contributes; trimming does not rewrite a page. A changed ledger is another
    /// allocation, so comparing pointers finds the pages that are outdated.
    ledgers: Arc<[(LedgerId, Arc<LedgerInfo>)]>,
}

/// An encoded record, with the changes of pages that it requires.
pub(super) struct Encoded {
    pub(super) record: Bytes,
    pub(super) pages: Pages,
    pub(super) changes: PageChanges,
}

#[derive(Default)]
pub(super) struct PageChanges {
    added: Vec<(String, Bytes)>,
    obsolete: Vec<String>,
}

fn key(managed_ledger: &str, page: &str) -> String {
    format!("{PAGES}/{managed_ledger}/{page}")
}

impl Page {
    fn first(&self) -> LedgerId {
        self.ledgers[0].0
    }

    fn last(&self) -> LedgerId {
        self.ledgers[self.ledgers.len() - 1].0
    }
}

impl Pages {
    /// Decodes a record and reads its pages. Fails with `Corrupt` if a page is missing, which also happens if the record
    /// has changed since it was read.
    pub(super) async fn read(
        metadata: &SharedMetadata,
        name: &str,
        bytes: &[u8],
    ) -> Result<(Record, Pages), MlError> {
        let (mut info, listed) = split(name, bytes)?;
        let read = |KeyValue { key: page, value: first }: KeyValue| async move {
            let corrupt = || MlError::Corrupt {
                name: name.into(),
                reason: format!("page {page} is missing or invalid"),
            };
            let found = metadata.get(&key(name, &page)).await?.ok_or_else(corrupt)?;
            let mut ledgers = ManagedLedgerInfo::decode(found.bytes).map_err(|_| corrupt())?.ledger_info;
            let first: i64 = first.parse().map_err(|_| corrupt())?;
            ledgers.retain(|ledger| ledger.ledger_id >= first);
            if ledgers.is_empty() { Err(corrupt()) } else { Ok((page, ledgers)) }
        };
        let pages: Vec<_> = stream::iter(listed).map(read).buffered(CONCURRENCY).try_collect().await?;
        let counts = Vec::from_iter(pages.iter().map(|(page, ledgers)| (page.clone(), ledgers.len())));
        info.ledger_info.extend(pages.into_iter().flat_map(|(_, ledgers)| ledgers));
        let record = Record::from_wire(name, info)?;
        let mut ledgers = record.list.shared(..).map(|(id, info)| (*id, Arc::clone(info)));
        let page = |(name, count)| Page { name, ledgers: ledgers.by_ref().take(count).collect() };
        let pages = counts.into_iter().map(page).collect();
        drop(ledgers);
        Ok((record, Pages { pages, created: 0 }))
    }

    /// Encodes a record that replaces the one with these pages.
    pub(super) fn encode(&self, name: &str, record: &Record) -> Encoded {
        let mut next = Encoded {
            record: Bytes::new(),
            pages: Pages { pages: Vec::new(), created: self.created },
            changes: PageChanges::default(),
        };
        let owned = |(id, info): (&LedgerId, &Arc<LedgerInfo>)| (*id, Arc::clone(info));
        for page in &self.pages {
            let current = record.list.shared(page.first()..=page.last());
            let count = current.clone().count();
            let is_same = |((_, now), (_, stored)): ((_, &Arc<_>), &(_, Arc<_>))| Arc::ptr_eq(now, stored);
            if count > 0 && current.clone().rev().zip(page.ledgers.iter().rev()).all(is_same) {
                let trimmed = page.ledgers.len() - count;
                let ledgers =
                    if trimmed == 0 { Arc::clone(&page.ledgers) } else { page.ledgers[trimmed..].into() };
                next.pages.pages.push(Page { name: page.name.clone(), ledgers });
                continue;
            }
            next.changes.obsolete.push(key(name, &page.name));
            if count > 0 {
                next.add_page(name, record.owner, current.map(owned).collect());
            }
        }
        next.record = next.pages.record_only(record);
        if next.pages.pages.is_empty() && next.record.len() <= UNPAGED_BYTES_MAX {
            return next;
        }
        let rest = Vec::from_iter(record.list.shared((next.pages.end(), Bound::Unbounded)).map(owned));
        let old = &rest[..rest.len().saturating_sub(LEDGERS_IN_RECORD_MIN)];
        let closed =
            old.iter().take_while(|(_, info)| matches!(info.state, LedgerState::Closed { .. })).count();
        for page in old[..closed].chunks_exact(LEDGERS_PER_PAGE) {
            next.add_page(name, record.owner, page.into());
        }
        next.record = next.pages.record_only(record);
        next
    }

    /// Encodes a record whose ledgers in these pages are unchanged.
    pub(super) fn record_only(&self, record: &Record) -> Bytes {
        let mut info = record.to_wire(self.end());
        if !self.pages.is_empty() {
            let listed = |page: &Page| KeyValue { key: page.name.clone(), value: page.first().to_string() };
            let properties = self.pages.iter().map(listed).collect();
            let list =
                managed_ledger_info::LedgerInfo { ledger_id: PAGE_LIST_ID, properties, ..Default::default() };
            info.ledger_info.insert(0, list);
        }
        info.encode_to_vec().into()
    }

    /// Returns the lower bound of the ledgers that are in the record itself.
    fn end(&self) -> Bound<LedgerId> {
        self.pages.last().map_or(Bound::Unbounded, |page| Bound::Excluded(page.last()))
    }

    /// Returns whether a record of this size with these pages can have left unused pages behind.
    pub(super) fn may_have_unused(&self, record_bytes: usize) -> bool {
        !self.pages.is_empty() || record_bytes > UNPAGED_BYTES_MAX / 2
    }

    /// Returns the changes that delete the stored pages that are not among these. They may be applied once a later write
    /// of the record has succeeded, because that write fences everybody who could still list such a page.
    pub(super) async fn unused(
        &self,
        metadata: &SharedMetadata,
        name: &str,
    ) -> Result<PageChanges, MetadataError> {
        let mut stored = metadata.children(&format!("{PAGES}/{name}")).await?;
        stored.retain(|stored| self.pages.iter().all(|page| page.name != *stored));
        Ok(PageChanges { added: Vec::new(), obsolete: stored.iter().map(|page| key(name, page)).collect() })
    }
}

/// Decodes a record, and separates the list of its pages from its own ledgers.
pub(super) fn split(name: &str, bytes: &[u8]) -> Result<(ManagedLedgerInfo, Vec<KeyValue>), MlError> {
    let decoded = ManagedLedgerInfo::decode(bytes);
    let mut info =
        decoded.map_err(|error| MlError::Corrupt { name: name.into(), reason: error.to_string() })?;
    let is_paged = info.ledger_info.first().is_some_and(|first| first.ledger_id == PAGE_LIST_ID);
    let pages = if is_paged { info.ledger_info.remove(0).properties } else { Vec::new() };
    Ok((info, pages))
}

impl Encoded {
    fn add_page(&mut self, managed_ledger: &str, owner: u64, ledgers: Arc<[(LedgerId, Arc<LedgerInfo>)]>) {
        self.pages.created += 1;
        let name = format!("{owner:x}-{}", self.pages.created);
        let ledger_info = ledgers.iter().map(|(id, info)| encode_ledger(*id, info)).collect();
        let bytes = ManagedLedgerInfo { ledger_info, ..Default::default() }.encode_to_vec();
        self.changes.added.push((key(managed_ledger, &name), bytes.into()));
        self.pages.pages.push(Page { name, ledgers });
    }
}

impl PageChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.obsolete.is_empty()
    }

    /// Writes the new pages, provided that `unchanged` holds for the record. Idempotent.
    pub(super) async fn write(&self, metadata: &SharedMetadata, unchanged: &Op) -> Result<(), MetadataError> {
        for (key, value) in self.added.iter().cloned() {
            metadata
                .transact(vec![unchanged.clone(), Op::Put { key, value, expect: Expect::Any, lease: None }])
                .await?;
        }
        Ok(())
    }

    /// Deletes the obsolete pages. Call it only after the record was written.
    pub(super) async fn clean_up(self, metadata: &SharedMetadata) -> Result<(), MetadataError> {
        for key in self.obsolete {
            match metadata.delete(&key, Expect::Any).await {
                Ok(()) | Err(MetadataError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
