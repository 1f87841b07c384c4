//! Manages the queue of under-replicated ledgers in the metadata store, which Apache's auditors and workers
//! share. Each queued ledger has a record, called its mark.
//!
//! A mark is removed only at the version that was read before the repair, so a newer mark is never lost.

use futures::future::try_join_all;
use magnetar_common::key_scan::KeyScan;
use magnetar_common::metadata::{Expect, LeaseId, MetadataError, SharedMetadata, Value, Version, Watch};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::underreplication::{self as layout, Mark};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of under-replication marks that one request reads.
const PAGE_SIZE: usize = 500;

/// Maximum number of marks that are written concurrently.
const MARKS_AT_A_TIME: usize = 32;

/// The start of the line in a lock that has its holder's copy rate. Apache's parser takes the line for a comment.
const RATE_COMMENT: &str = "# bytesPerSecond: ";

/// The worker that holds a ledger's lock.
pub(crate) struct LockHolder {
    pub(crate) bookie: String,
    /// The rate at which the worker expects to copy, or 0 if that is unknown.
    pub(crate) bytes_per_second: u64,
}

/// The arguments of one call of [`Queue::mark`].
pub(crate) struct MarkRequest {
    pub(crate) ledger: LedgerId,
    pub(crate) replicas: BTreeSet<BookieId>,
    pub(crate) renewed: bool,
}

/// A handle to the queue of under-replicated ledgers in the metadata store. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Queue {
    store: SharedMetadata,
}

impl Queue {
    pub(crate) fn new(store: SharedMetadata) -> Self {
        Self { store }
    }

    /// Creates the queue's layout record if it is missing. Apache's tools require that record before they use
    /// the queue.
    pub(crate) async fn prepare(&self) -> Result<(), MetadataError> {
        match self.store.put(&layout::layout_path(), layout::LAYOUT.into(), Expect::Missing).await {
            Ok(_) | Err(MetadataError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether an operator has disabled re-replication for the cluster.
    pub(crate) async fn is_disabled(&self) -> Result<bool, MetadataError> {
        Ok(self.store.get(&layout::disable_path()).await?.is_some())
    }

    /// Returns the cluster-wide `lostBookieRecoveryDelay`, if it is set. It overrides the delay that each
    /// process was started with.
    pub(crate) async fn delay(&self) -> Result<Option<Duration>, MetadataError> {
        let value = self.store.get(&layout::delay_path()).await?;
        let seconds = value.and_then(|value| std::str::from_utf8(&value.bytes).ok()?.trim().parse().ok());
        Ok(seconds.map(Duration::from_secs))
    }

    /// Marks a ledger as under-replicated on the given bookies, and returns whether the mark is new or gained
    /// a bookie. If `renewed` is set, the mark is rewritten even if unchanged, so that a repair that is
    /// already in progress does not remove it.
    pub(crate) async fn mark(
        &self,
        ledger: LedgerId,
        replicas: &BTreeSet<BookieId>,
        renewed: bool,
        unix_ms: u64,
    ) -> Result<bool, MetadataError> {
        let path = layout::mark_path(ledger);
        loop {
            let (mut mark, expect) = match self.store.get(&path).await? {
                Some(value) => (decode(&value.bytes), Expect::Version(value.version)),
                None => {
                    let ctime_ms = i64::try_from(unix_ms).ok();
                    (Mark { ctime_ms, ..Mark::default() }, Expect::Missing)
                }
            };
            let before = mark.replicas.len();
            mark.replicas.extend(replicas.iter().map(|replica| replica.as_str().to_owned()));
            let is_changed = mark.replicas.len() > before || expect == Expect::Missing;
            if !is_changed && !renewed {
                return Ok(false);
            }
            match self.store.put(&path, mark.encode().into(), expect).await {
                Ok(_) => return Ok(is_changed),
                Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes several marks concurrently, like [`Self::mark`]. Returns how many of them are new or gained a bookie.
    pub(crate) async fn mark_all(
        &self,
        requests: &[MarkRequest],
        unix_ms: u64,
    ) -> Result<u64, MetadataError> {
        let mut changed = 0;
        for batch in requests.chunks(MARKS_AT_A_TIME) {
            let mut writes = Vec::new();
            for request in batch {
                writes.push(self.mark(request.ledger, &request.replicas, request.renewed, unix_ms));
            }
            let results = try_join_all(writes).await?;
            changed += results.into_iter().map(u64::from).sum::<u64>();
        }
        Ok(changed)
    }

    /// Returns the ledger's under-replication mark and its version, if the ledger is marked.
    pub(crate) async fn get(&self, ledger: LedgerId) -> Result<Option<(Mark, Version)>, MetadataError> {
        let value = self.store.get(&layout::mark_path(ledger)).await?;
        Ok(value.map(|value| (decode(&value.bytes), value.version)))
    }

    /// Returns every ledger that is marked as under-replicated. The list is read in pages, so ledgers that
    /// are marked during the call may be missing.
    pub(crate) async fn all(&self) -> Result<BTreeSet<LedgerId>, MetadataError> {
        Ok(self.marks().await?.into_keys().collect())
    }

    /// Returns whether no ledger is marked as under-replicated. Reads one mark at most.
    pub(crate) async fn is_empty(&self) -> Result<bool, MetadataError> {
        let prefix = format!("{}/", layout::marks_path());
        Ok(self.store.scan(&prefix, None, 1).await?.is_empty())
    }

    /// Returns the marks of the ledgers that [`Self::all`] lists, each with its version.
    pub(crate) async fn marks(&self) -> Result<BTreeMap<LedgerId, (Mark, Version)>, MetadataError> {
        let prefix = format!("{}/", layout::marks_path());
        let mut marks = BTreeMap::new();
        let mut scan = KeyScan::new(self.store.clone(), &prefix, PAGE_SIZE);
        while !scan.is_over() {
            let page = scan.next_page().await?;
            let decoded = |(key, value): &(String, Value)| {
                Some((layout::parse_mark_path(key)?, (decode(&value.bytes), value.version)))
            };
            marks.extend(page.iter().filter_map(decoded));
        }
        Ok(marks)
    }

    /// Returns the ledgers that are being repaired or moved, each with the holder of its lock.
    pub(crate) async fn locks(&self) -> Result<BTreeMap<LedgerId, LockHolder>, MetadataError> {
        let prefix = format!("{}/locks/urL", layout::base());
        let mut locks = BTreeMap::new();
        for (key, value) in self.store.scan(&prefix, None, usize::MAX).await? {
            let Ok(ledger) = key[prefix.len()..].parse() else { continue };
            let text = String::from_utf8_lossy(&value.bytes);
            let bookie = text.split('"').nth(1).unwrap_or_default().to_owned();
            let rate = text.lines().find_map(|line| line.strip_prefix(RATE_COMMENT)?.parse().ok());
            locks.insert(LedgerId(ledger), LockHolder { bookie, bytes_per_second: rate.unwrap_or(0) });
        }
        Ok(locks)
    }

    /// Returns whether a ledger is being repaired or moved.
    pub(crate) async fn is_locked(&self, ledger: LedgerId) -> Result<bool, MetadataError> {
        Ok(self.store.get(&layout::lock_path(ledger)).await?.is_some())
    }

    /// Removes the ledger's mark if it is still at `version`. Returns false if the mark was rewritten or
    /// removed in the meantime.
    pub(crate) async fn unmark(&self, ledger: LedgerId, version: Version) -> Result<bool, MetadataError> {
        match self.store.delete(&layout::mark_path(ledger), Expect::Version(version)).await {
            Ok(()) => Ok(true),
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Locks a ledger for repair until the lease expires. Returns false if another worker holds the lock. The
    /// lock only avoids duplicate work; safety comes from updating the metadata by compare-and-set.
    pub(crate) async fn lock(
        &self,
        ledger: LedgerId,
        me: &BookieId,
        bytes_per_second: u64,
        lease: LeaseId,
    ) -> Result<bool, MetadataError> {
        let path = layout::lock_path(ledger);
        let record = format!("{}{RATE_COMMENT}{bytes_per_second}\n", layout::encode_lock(me));
        match self.store.put_ephemeral(&path, record.into(), Expect::Missing, lease).await {
            Ok(_) => Ok(true),
            Err(MetadataError::Conflict { .. }) => Ok(self.holds(ledger, lease).await?),
            Err(error) => Err(error),
        }
    }

    /// Releases the ledger's repair lock if this lease holds it.
    pub(crate) async fn unlock(&self, ledger: LedgerId, lease: LeaseId) -> Result<(), MetadataError> {
        if !self.holds(ledger, lease).await? {
            return Ok(());
        }
        match self.store.delete(&layout::lock_path(ledger), Expect::Any).await {
            Err(MetadataError::NotFound { .. }) => Ok(()),
            other => other,
        }
    }

    async fn holds(&self, ledger: LedgerId, lease: LeaseId) -> Result<bool, MetadataError> {
        let value = self.store.get(&layout::lock_path(ledger)).await?;
        Ok(value.is_some_and(|value| value.lease == Some(lease)))
    }

    /// Watches for changes to marks, locks and the operators' re-replication settings.
    pub(crate) fn watch(&self) -> Watch {
        self.store.watch(&format!("{}/", layout::base()))
    }
}

fn decode(bytes: &[u8]) -> Mark {
    Mark::decode(&String::from_utf8_lossy(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use magnetar_common::metadata::{MemoryStore, MetadataStore};
    use std::sync::Arc;

    const LEDGER: LedgerId = LedgerId(5);

    fn ids(names: &[&str]) -> BTreeSet<BookieId> {
        names.iter().map(|name| BookieId::new(name).expect("an id")).collect()
    }

    #[tokio::test]
    async fn a_mark_that_was_renewed_is_not_removed() {
        let queue = Queue::new(Arc::new(MemoryStore::new()));
        assert!(queue.mark(LEDGER, &ids(&["a"]), false, 1).await.expect("marked"));
        let (_, first) = queue.get(LEDGER).await.expect("read").expect("a mark");
        assert!(!queue.mark(LEDGER, &ids(&["a"]), false, 2).await.expect("marked"), "the mark is unchanged");
        let (_, version) = queue.get(LEDGER).await.expect("read").expect("a mark");
        assert_eq!(version, first, "an unchanged mark is not rewritten");
        assert!(!queue.mark(LEDGER, &ids(&["a"]), true, 2).await.expect("marked"), "the mark is unchanged");
        assert!(
            !queue.unmark(LEDGER, first).await.expect("refused"),
            "a renewed mark must survive, because the bookie may have been lost again"
        );
        let (mark, version) = queue.get(LEDGER).await.expect("read").expect("a mark");
        assert_eq!((mark.replicas.len(), mark.ctime_ms), (1, Some(1)));
        assert!(queue.mark(LEDGER, &ids(&["b"]), false, 3).await.expect("marked"));
        assert!(!queue.unmark(LEDGER, version).await.expect("refused"));
        let (mark, version) = queue.get(LEDGER).await.expect("read").expect("a mark");
        assert_eq!(mark.replicas.into_iter().collect::<Vec<_>>(), ["a", "b"]);
        assert!(queue.unmark(LEDGER, version).await.expect("removed"));
        assert_eq!(queue.all().await.expect("listed"), BTreeSet::new());
    }

    #[tokio::test]
    async fn many_marks_are_all_listed() {
        let queue = Queue::new(Arc::new(MemoryStore::new()));
        let ledgers = BTreeSet::from_iter((0..80_000).step_by(100).chain([1 << 32]).map(LedgerId));
        let request =
            |ledger: &LedgerId| MarkRequest { ledger: *ledger, replicas: ids(&["a"]), renewed: false };
        let requests = Vec::from_iter(ledgers.iter().map(request));
        assert_eq!(queue.mark_all(&requests, 1).await, Ok(801));
        assert_eq!(queue.mark_all(&requests, 2).await, Ok(0));
        assert_eq!(queue.all().await, Ok(ledgers));
    }

    #[tokio::test]
    async fn a_lock_is_exclusive_and_ends_with_its_lease() {
        let store = MemoryStore::new();
        let queue = Queue::new(Arc::new(store.clone()));
        let one = store.grant_lease(Duration::from_secs(9)).await.expect("a lease");
        let other = store.grant_lease(Duration::from_secs(9)).await.expect("a lease");
        let me = BookieId::new("a:1").expect("an id");
        assert!(queue.lock(LEDGER, &me, 0, one.id()).await.expect("locked"));
        assert!(queue.lock(LEDGER, &me, 0, one.id()).await.expect("this lease already holds the lock"));
        assert!(!queue.lock(LEDGER, &me, 0, other.id()).await.expect("the store responds"));
        queue.unlock(LEDGER, other.id()).await.expect("nothing");
        assert!(
            !queue.lock(LEDGER, &me, 0, other.id()).await.expect("the store responds"),
            "another lease cannot release the lock"
        );
        store.expire(one.id());
        assert!(queue.lock(LEDGER, &me, 0, other.id()).await.expect("locked"));
        queue.unlock(LEDGER, other.id()).await.expect("unlocked");
        assert_eq!(store.get(&layout::lock_path(LEDGER)).await, Ok(None));
    }

    #[tokio::test]
    async fn a_delay_is_seconds_in_digits() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        let queue = Queue::new(store.clone());
        assert_eq!(queue.delay().await, Ok(None));
        store.put(&layout::delay_path(), "90".into(), Expect::Any).await.expect("put");
        assert_eq!(queue.delay().await, Ok(Some(Duration::from_secs(90))));
    }
}
