//! Keeps the entries of a topic in memory until they are acknowledged, and lets its owner move them out in pages.
//!
//! A page is a series of entries, each as its entry id and its size in four bytes each, and then its bytes. Only the process
//! that has written a page reads it, so the format has no version.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use magnetar_broker_message::marker;
use magnetar_proto_base::ids::{EntryId, Position};
use parking_lot::Mutex;

use super::accounts::Charge;

/// The memory of an entry besides its bytes.
const ENTRY_BYTES: usize = 256;
/// The memory of a stored page besides the ids of its entries.
const STORED_PAGE_BYTES: usize = 256;
/// Maximum size of a page with more than one entry. A page is always read whole.
const PAGE_BYTES_MAX: usize = 128 << 10;
const HEADER_BYTES: usize = 8;

/// A page outside the memory. Dropping it frees its space.
pub trait StoredPage: Send + Sync + 'static {
    /// Returns `None` if the page is lost, and an operator has accepted that.
    fn read(&self) -> BoxFuture<'_, Result<Option<Bytes>, String>>;
}

/// A copy of consecutive entries of one ledger, for [`MemoryLog::page_out`].
pub struct Page {
    positions: Vec<Position>,
    pub bytes: Bytes,
}

/// The unacknowledged entries of a topic in memory, which has one subscription. Clones share them.
#[derive(Clone)]
pub struct MemoryLog(Arc<Mutex<KeptEntries>>);

/// Every entry of a page precedes all resident entries, and no page is empty.
struct KeptEntries {
    resident: BTreeMap<Position, Bytes>,
    resident_bytes: usize,
    /// The pages by the last position that they had when they were stored.
    pages: BTreeMap<Position, PagedEntries>,
    charge: Charge,
}

#[derive(Clone)]
struct PagedEntries {
    /// The ids of the unacknowledged entries, in ascending order.
    ids: Vec<u32>,
    stored: Arc<dyn StoredPage>,
}

impl PagedEntries {
    fn memory_bytes(&self) -> usize {
        STORED_PAGE_BYTES + size_of::<u32>() * self.ids.capacity()
    }
}

fn id_of(position: Position) -> u32 {
    u32::try_from(position.entry_id.0).expect("a ledger in memory has fewer than 2^32 entries")
}

/// Returns the position of an entry in the same ledger as `other`.
fn beside(other: Position, id: u32) -> Position {
    Position::new(other.ledger_id, EntryId(id.into()))
}

impl KeptEntries {
    fn remove_resident(&mut self, position: Position) -> bool {
        let Some(entry) = self.resident.remove(&position) else { return false };
        self.resident_bytes -= ENTRY_BYTES + entry.len();
        self.charge.subtract(ENTRY_BYTES + entry.len());
        true
    }

    fn drop_page_if_empty(&mut self, last: Position) {
        if self.pages[&last].ids.is_empty()
            && let Some(page) = self.pages.remove(&last)
        {
            self.charge.subtract(page.memory_bytes());
        }
    }
}

impl MemoryLog {
    pub(super) fn new(charge: Charge) -> Self {
        let kept =
            KeptEntries { resident: BTreeMap::new(), resident_bytes: 0, pages: BTreeMap::new(), charge };
        MemoryLog(Arc::new(Mutex::new(kept)))
    }

    /// Returns the memory of the entries that are not paged out.
    pub fn bytes(&self) -> usize {
        self.0.lock().resident_bytes
    }

    /// Copies the oldest resident entries into pages, until it has `bytes_max`.
    pub fn oldest_pages(&self, bytes_max: usize) -> Vec<Page> {
        let oldest = read_resident(&self.0.lock(), .., usize::MAX, bytes_max);
        let mut rest = oldest.as_slice();
        let mut pages = Vec::new();
        while let Some((first, first_entry)) = rest.first() {
            let mut count = 1;
            let mut size = HEADER_BYTES + first_entry.len();
            while let Some((position, entry)) = rest.get(count)
                && position.ledger_id == first.ledger_id
                && size + HEADER_BYTES + entry.len() <= PAGE_BYTES_MAX
            {
                count += 1;
                size += HEADER_BYTES + entry.len();
            }
            let mut bytes = BytesMut::with_capacity(size);
            for (position, entry) in &rest[..count] {
                bytes.put_u32(id_of(*position));
                bytes.put_u32(u32::try_from(entry.len()).expect("an entry is smaller than 4 GiB"));
                bytes.put_slice(entry);
            }
            let positions = rest[..count].iter().map(|(position, _)| *position).collect();
            pages.push(Page { positions, bytes: bytes.freeze() });
            rest = &rest[count..];
        }
        pages
    }

    /// Frees the entries of a page that has been stored. Pages must come in the order of [`Self::oldest_pages`], without a gap.
    pub fn page_out(&self, page: &Page, stored: Arc<dyn StoredPage>) {
        let mut kept = self.0.lock();
        let mut ids = Vec::with_capacity(page.positions.len());
        let mut last = None;
        for position in &page.positions {
            if kept.remove_resident(*position) {
                ids.push(id_of(*position));
                last = Some(*position);
            }
        }
        let Some(last) = last else { return };
        assert!(kept.resident.range(..last).next().is_none(), "a page must not overtake a resident entry");
        let paged = PagedEntries { ids, stored };
        kept.charge.add(paged.memory_bytes());
        kept.pages.insert(last, paged);
    }

    pub(super) fn push(&self, position: Position, entry: Bytes) {
        let mut kept = self.0.lock();
        kept.resident_bytes += ENTRY_BYTES + entry.len();
        kept.charge.add(ENTRY_BYTES + entry.len());
        kept.resident.insert(position, entry);
    }

    pub(super) fn forget(&self, position: Position) {
        let mut kept = self.0.lock();
        if kept.remove_resident(position) {
            return;
        }
        if let Some((&last, page)) = kept.pages.range_mut(position..).next()
            && last.ledger_id == position.ledger_id
            && let Ok(index) = page.ids.binary_search(&id_of(position))
        {
            page.ids.remove(index);
            kept.drop_page_if_empty(last);
        }
    }

    pub(super) fn keep_only(&self, is_kept: impl Fn(Position) -> bool) {
        let mut kept = self.0.lock();
        for position in Vec::from_iter(kept.resident.keys().copied().filter(|position| !is_kept(*position))) {
            kept.remove_resident(position);
        }
        for last in Vec::from_iter(kept.pages.keys().copied()) {
            let page = kept.pages.get_mut(&last).expect("the page was just listed");
            page.ids.retain(|id| is_kept(beside(last, *id)));
            kept.drop_page_if_empty(last);
        }
    }

    /// Returns the first entries from `from` through `up_to`, and none only if there is none. It stops at `entries_max`, at the
    /// end of a page, or once it has `bytes_max`.
    pub(super) async fn read(
        &self,
        from: Position,
        entries_max: usize,
        bytes_max: usize,
        up_to: Position,
    ) -> Result<Vec<(Position, Bytes)>, String> {
        if from > up_to {
            return Ok(Vec::new());
        }
        let (last, mut page) = {
            let kept = self.0.lock();
            let has_later = |(last, page): &(&Position, &PagedEntries)| {
                page.ids.last().is_some_and(|id| beside(**last, *id) >= from)
            };
            match kept.pages.range(from..).find(has_later) {
                Some((last, page)) => (*last, page.clone()),
                None => return Ok(read_resident(&kept, from..=up_to, entries_max, bytes_max)),
            }
        };
        page.ids.retain(|id| (from..=up_to).contains(&beside(last, *id)));
        page.ids.truncate(entries_max);
        if page.ids.is_empty() {
            return Ok(Vec::new());
        }
        let Some(mut bytes) = page.stored.read().await? else {
            // Readers skip a gap, as they do for the lost entries of a stored topic.
            let gap = marker::build_gap(1, 0);
            return Ok(Vec::from_iter(page.ids.iter().map(|id| (beside(last, *id), gap.clone()))));
        };

        let mut found = Vec::with_capacity(page.ids.len());
        while let Some(&wanted) = page.ids.get(found.len()) {
            let (id, entry) = split_entry(&mut bytes).ok_or("the page lacks one of its entries")?;
            if id == wanted {
                found.push((beside(last, id), entry));
            }
        }
        Ok(found)
    }
}

fn read_resident(
    kept: &KeptEntries,
    range: impl std::ops::RangeBounds<Position>,
    entries_max: usize,
    bytes_max: usize,
) -> Vec<(Position, Bytes)> {
    let mut found = Vec::new();
    let mut bytes = 0;
    for (position, entry) in kept.resident.range(range).take(entries_max) {
        if bytes >= bytes_max && !found.is_empty() {
            break;
        }
        bytes += entry.len();
        found.push((*position, entry.clone()));
    }
    found
}

fn split_entry(page: &mut Bytes) -> Option<(u32, Bytes)> {
    let id = page.try_get_u32().ok()?;
    let size = page.try_get_u32().ok()? as usize;
    (size <= page.len()).then(|| (id, page.split_to(size)))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use magnetar_proto_base::ids::LedgerId;
    use proptest::prelude::*;

    use super::*;
    use crate::accounts::{Accounts, Purpose};

    impl StoredPage for Bytes {
        /// An empty page stands for a lost one.
        fn read(&self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
            std::future::ready(Ok(Some(self.clone()).filter(|page| !page.is_empty()))).boxed()
        }
    }

    fn at(number: u64) -> Position {
        Position::new(LedgerId(number / 16), EntryId(number % 16))
    }

    fn read_all(log: &MemoryLog, mut from: Position, up_to: Position) -> Vec<(Position, Bytes)> {
        let mut all = Vec::new();
        loop {
            let read = log.read(from, 3, usize::MAX, up_to).now_or_never().unwrap().unwrap();
            let Some((last, _)) = read.last() else { return all };
            from = crate::delivery::after(*last);
            all.extend(read);
        }
    }

    proptest! {
        #[test]
        fn paging_changes_no_read_and_leaves_no_charge(steps in prop::collection::vec((0..9_u8, 0..60_u64), 0..120)) {
            let account = Accounts::new(1 << 30).of_tenant("t");
            let log = MemoryLog::new(account.charge(Purpose::Queues, 0));
            let mut model = BTreeMap::new();
            let mut pushed = 0;
            let mut unwritten = Vec::new();
            for (step, number) in steps {
                match step {
                    0 => unwritten = log.oldest_pages(number as usize * 4_000),
                    1 => {
                        for page in unwritten.drain(..) {
                            log.page_out(&page, Arc::new(page.bytes.clone()));
                        }
                    }
                    2 | 3 => {
                        log.forget(at(number));
                        model.remove(&at(number));
                    }
                    _ => {
                        let entry = Bytes::from(vec![pushed as u8; number as usize * 1_000]);
                        log.push(at(pushed), entry.clone());
                        model.insert(at(pushed), entry);
                        pushed += 1;
                    }
                }
                let range = at(number / 2)..=at(2 * number);
                let expected = Vec::from_iter(model.range(range.clone()).map(|(position, entry)| (*position, entry.clone())));
                prop_assert!(read_all(&log, *range.start(), *range.end()) == expected);
            }
            log.keep_only(|_| false);
            prop_assert_eq!(account.held(Purpose::Queues), 0);
        }
    }
}
