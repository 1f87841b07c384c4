//! Tests that deleted ledgers are dropped promptly, and that a ledger whose deletion is unconfirmed is never
//! dropped.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MemoryStore, MetadataStore, Op, Value};
use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_common::{layout, restore_mode};
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::cookie::Cookie;
use magnetar_proto_bookkeeper::entry::DigestType;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};

use super::overreplicated::QUIET_PERIOD;
use super::*;
use crate::engine::background::Background;
use crate::engine::{Add, ReadOnlyReason, WriteRejected};
use crate::testing::{JOURNAL, LEDGERS, Store, add, instance};

const GRACE: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(900);

/// A metadata store whose point reads can be made to fail.
struct Flaky {
    inner: MemoryStore,
    fails: AtomicBool,
    listings: AtomicUsize,
    ledger_reads: AtomicUsize,
}

impl Interceptor for Flaky {
    fn inner(&self) -> &dyn MetadataStore {
        &self.inner
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        if self.fails.load(Ordering::Relaxed) && !key.contains("cookies") {
            return Box::pin(async { Err(MetadataError::Unavailable("injected failure".into())) });
        }
        if paths::parse_ledger_path(key).is_some() {
            self.ledger_reads.fetch_add(1, Ordering::Relaxed);
        }
        self.inner.get(key)
    }

    fn on_children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        self.inner.children(key)
    }
}

struct Fixture {
    store: Store,
    metadata: Arc<Flaky>,
    clock: Arc<ManualClock>,
    background: Background,
    surplus_check: SurplusCheck,
}

impl Fixture {
    /// Creates a bookie with `ledgers`, all present in the metadata store, and a collector that has finished
    /// its first sweep.
    async fn with(ledgers: std::ops::Range<u64>) -> Fixture {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        for dir in [JOURNAL, LEDGERS] {
            storage.create_dir_all(dir.as_ref()).unwrap();
        }
        let store = Store::open(&storage);
        let metadata = Arc::new(Flaky {
            inner: MemoryStore::new(),
            fails: AtomicBool::new(false),
            listings: AtomicUsize::new(0),
            ledger_reads: AtomicUsize::new(0),
        });
        let bookie = BookieId::new("bookie-1").unwrap();
        let cookie = Cookie {
            bookie_id: bookie.to_string(),
            journal_dirs: vec![JOURNAL.into()],
            ledger_dirs: vec![LEDGERS.into()],
            index_dirs: None,
            instance_id: Some(instance().to_string()),
        };
        metadata.put(&layout::cookie(&bookie), cookie.encode().into(), Expect::Any).await.unwrap();
        for ledger in ledgers {
            metadata.put(&ledger_path(LedgerId(ledger)), Bytes::new(), Expect::Any).await.unwrap();
            store.engine.turn().fence(LedgerId(ledger), &[1; 20]).unwrap();
        }
        let clock = ManualClock::new();
        let mut background = Background::new();
        let surplus_check = SurplusCheck::default();
        let identity = Identity { instance: instance(), bookie };
        let restore = RestoreCheck::new(
            storage,
            JOURNAL.into(),
            metadata.clone(),
            clock.clone(),
            identity.clone(),
            Default::default(),
        );
        let collector = Collector {
            engine: store.engine.clone(),
            shard: 0,
            shard_count: 1,
            metadata: metadata.clone(),
            clock: clock.clone(),
            identity,
            settings: Settings { interval: INTERVAL, grace: GRACE },
            freed: Arc::default(),
            sweep_request: Arc::default(),
            checks: Checks { restore, surplus: surplus_check.clone() },
            stop: background.stop(),
        };
        background.spawn(collector.run());
        let fixture = Fixture { store, metadata, clock, background, surplus_check };
        fixture.idle().await;
        fixture
    }

    async fn delete(&self, ledger: u64) {
        self.metadata.delete(&ledger_path(LedgerId(ledger)), Expect::Any).await.unwrap();
    }

    /// Yields until the collector is waiting for the clock.
    async fn idle(&self) {
        for _ in 0..50 {
            tokio::task::yield_now().await;
            while self.clock.sleepers() == 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn pass(&self, time: Duration) {
        for _ in 0..time.as_secs() {
            self.clock.advance(Duration::from_secs(1));
            self.idle().await;
        }
    }

    fn ledgers(&self) -> Vec<u64> {
        let mut ledgers: Vec<u64> = self.store.engine.ledgers().into_iter().map(|ledger| ledger.0).collect();
        ledgers.sort_unstable();
        ledgers
    }
}

#[tokio::test]
async fn a_deleted_ledger_is_forgotten_after_the_grace_period_and_no_other() {
    let fixture = Fixture::with(1..5).await;
    fixture.delete(2).await;
    fixture.pass(GRACE - Duration::from_secs(2)).await;
    assert_eq!(fixture.ledgers(), [1, 2, 3, 4]);
    fixture.pass(Duration::from_secs(4)).await;
    assert_eq!(fixture.ledgers(), [1, 3, 4]);
    fixture.pass(2 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 3, 4]);
    fixture.background.end().await;
}

#[tokio::test]
async fn a_reported_deletion_is_confirmed_with_one_read() {
    let fixture = Fixture::with(1..3).await;
    fixture.pass(2 * GRACE).await;
    fixture.metadata.ledger_reads.store(0, Ordering::Relaxed);
    fixture.delete(2).await;
    fixture.pass(2 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1]);
    assert_eq!(fixture.metadata.ledger_reads.load(Ordering::Relaxed), 1);
    fixture.background.end().await;
}

#[tokio::test]
async fn sweeps_run_more_often_while_space_is_low() {
    let fixture = Fixture::with(1..3).await;
    fixture.store.engine.turn().fence(LedgerId(9), &[1; 20]).unwrap();
    fixture.pass(LOW_SPACE_INTERVAL + GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2, 9]);
    fixture.store.engine.set_read_only(ReadOnlyReason::LowSpace, true);
    fixture.pass(LOW_SPACE_INTERVAL + GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    fixture.background.end().await;
}

#[tokio::test]
async fn a_ledger_that_is_there_again_is_kept() {
    let fixture = Fixture::with(1..3).await;
    fixture.delete(2).await;
    fixture.pass(GRACE / 2).await;
    fixture.metadata.put(&ledger_path(LedgerId(2)), Bytes::new(), Expect::Missing).await.unwrap();
    fixture.pass(2 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    fixture.background.end().await;
}

impl Fixture {
    /// Replaces a ledger's metadata with metadata whose ensemble is `bookies`.
    async fn place(&self, ledger: u64, bookies: &[&str], closed: bool) {
        let segments = [(EntryId(0), bookies.iter().map(|id| BookieId::new(id).unwrap()).collect())];
        let metadata = LedgerMetadata {
            ensemble_size: bookies.len() as u32,
            write_quorum: bookies.len() as u32,
            ack_quorum: 1,
            state: if closed {
                LedgerState::Closed { last_entry: Some(EntryId(4)), length: 5 }
            } else {
                LedgerState::Open
            },
            segments: segments.into(),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            ctime_ms: None,
            custom: Default::default(),
            c_token: None,
        };
        let key = ledger_path(LedgerId(ledger));
        self.metadata.put(&key, metadata.encode(), Expect::Any).await.unwrap();
    }

    /// Advances the clock by `time`, in steps of one minute.
    async fn pass_long(&self, time: Duration) {
        for _ in 0..time.as_secs() / 60 {
            self.clock.advance(Duration::from_secs(60));
            self.idle().await;
        }
    }

    fn has(&self, ledger: u64) -> bool {
        self.store.engine.holding(LedgerId(ledger)).is_some()
    }
}

const THIS_BOOKIE: &str = "bookie-1";

#[tokio::test]
async fn over_replicated_entries_are_dropped_and_a_fence_stays() {
    let fixture = Fixture::with(1..6).await;
    for ledger in 10..14 {
        fixture.place(ledger, &["bookie-2", THIS_BOOKIE], true).await;
        fixture.store.add(ledger, 0..5);
    }
    for ledger in 1..6 {
        fixture.store.engine.turn().add(Add { recovery: true, ..add(ledger, 0) }).unwrap();
    }
    fixture.store.flush();
    fixture.place(10, &["bookie-2", "bookie-3"], true).await;
    fixture.place(11, &["bookie-2", "bookie-3"], false).await;
    fixture.place(1, &["bookie-2", "bookie-3"], true).await;
    // A replication worker is copying ledger 12 to this bookie and has not yet updated the metadata.
    fixture.place(12, &["bookie-2", "bookie-3"], true).await;
    let lock = "/ledgers/underreplication/locks/urL0000000012";
    fixture.metadata.put(lock, Bytes::new(), Expect::Missing).await.unwrap();
    fixture.pass_long(QUIET_PERIOD).await;
    assert!(fixture.has(10) && fixture.has(1), "a single check must not drop a ledger");
    fixture.pass_long(QUIET_PERIOD).await;
    assert!(!fixture.has(10) && !fixture.has(1));
    assert!([2, 3, 11, 12, 13].into_iter().all(|ledger| fixture.has(ledger)));
    assert!(!fixture.ledgers().contains(&10));
    // The fence of ledger 1 still rejects its writer, but re-replication can store the ledger again.
    let refused = fixture.store.engine.turn().add(add(1, 9));
    assert_eq!(refused, Err(WriteRejected::Fenced));
    fixture.store.engine.turn().add(Add { recovery: true, ..add(1, 0) }).unwrap();
    assert!(fixture.has(1));
    fixture.background.end().await;
}

#[tokio::test]
async fn an_unlisted_copy_is_kept_while_the_listed_bookies_lack_the_ledger() {
    let fixture = Fixture::with(1..2).await;
    let check = |ledger: LedgerId| -> BoxFuture<'static, bool> { Box::pin(async move { ledger.0 == 11 }) };
    assert!(fixture.surplus_check.set(Box::new(check)).is_ok());
    for ledger in 10..12 {
        fixture.place(ledger, &["bookie-2", "bookie-3"], true).await;
        fixture.store.add(ledger, 0..5);
    }
    fixture.store.flush();
    fixture.pass_long(2 * QUIET_PERIOD).await;
    assert!(fixture.has(10) && !fixture.has(11));
    fixture.background.end().await;
}

#[tokio::test]
async fn a_ledger_that_is_being_copied_here_is_kept_however_long_its_metadata_does_not_name_this_bookie() {
    let fixture = Fixture::with(1..2).await;
    fixture.place(10, &["bookie-2", "bookie-3"], true).await;
    for entry in 0..6 {
        fixture.store.engine.turn().add(Add { recovery: true, ..add(10, entry) }).unwrap();
        fixture.store.flush();
        fixture.pass_long(QUIET_PERIOD - INTERVAL).await;
    }
    assert!(fixture.has(10));
    fixture.place(10, &["bookie-2", THIS_BOOKIE], true).await;
    fixture.pass_long(2 * QUIET_PERIOD).await;
    assert!(fixture.has(10));
    fixture.background.end().await;
}

#[tokio::test]
async fn while_the_store_answers_with_errors_nothing_is_forgotten() {
    let fixture = Fixture::with(1..3).await;
    fixture.delete(1).await;
    fixture.pass(Duration::from_secs(1)).await;
    fixture.delete(2).await;
    fixture.metadata.fails.store(true, Ordering::Relaxed);
    fixture.pass(INTERVAL + 3 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    fixture.metadata.fails.store(false, Ordering::Relaxed);
    fixture.pass(GRACE + 3 * RETRY_DELAY).await;
    assert_eq!(fixture.ledgers(), [0; 0]);
    fixture.background.end().await;
}

#[tokio::test]
async fn nothing_is_dropped_until_the_restore_mode_ends() {
    let fixture = Fixture::with(1..3).await;
    let store: SharedMetadata = fixture.metadata.clone();
    let clock: SharedClock = fixture.clock.clone();
    restore_mode::begin(&store, &clock, &BTreeSet::new()).await.unwrap();
    fixture.delete(1).await;
    fixture.pass(3 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    restore_mode::end(&store).await.unwrap();
    fixture.pass(GRACE).await;
    assert_eq!(fixture.ledgers(), [2]);
    fixture.background.end().await;
}

#[tokio::test]
async fn a_store_that_has_gone_back_in_time_begins_the_restore_mode_instead_of_a_collection() {
    let fixture = Fixture::with(1..3).await;
    fixture.pass(INTERVAL + GRACE).await;
    let counter = layout::restore_counter(&BookieId::new("bookie-1").unwrap());
    fixture.metadata.delete(&counter, Expect::Any).await.unwrap();
    fixture.delete(1).await;
    fixture.pass(3 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    assert!(fixture.metadata.get(layout::RESTORE_MODE).await.unwrap().is_some());
    fixture.background.end().await;
}

#[tokio::test]
async fn an_emptied_store_is_no_proof_of_anything() {
    let fixture = Fixture::with(1..3).await;
    let cookie = layout::cookie(&BookieId::new("bookie-1").unwrap());
    let kept = fixture.metadata.get(&cookie).await.unwrap().unwrap();
    fixture.metadata.delete(&cookie, Expect::Any).await.unwrap();
    fixture.delete(1).await;
    fixture.delete(2).await;
    fixture.pass(INTERVAL + 3 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    fixture.metadata.put(&cookie, kept.bytes, Expect::Any).await.unwrap();
    fixture.pass(3 * RETRY_DELAY).await;
    assert_eq!(fixture.ledgers(), [0; 0]);
    fixture.background.end().await;
}

#[tokio::test]
async fn a_burst_of_deletions_too_long_for_the_watch_is_found_at_once_all_the_same() {
    let fixture = Fixture::with(1..3001).await;
    let delete = |ledger| Op::Delete { key: ledger_path(LedgerId(ledger)), expect: Expect::Any };
    for first in (1..=2990).step_by(10) {
        // Each transaction completes without a wait, so the bookie cannot read its watch in between.
        let deleted = fixture.metadata.transact((first..first + 10).map(delete).collect());
        futures::FutureExt::now_or_never(deleted).unwrap().unwrap();
    }
    fixture.pass(GRACE + 2 * RETRY_DELAY).await;
    assert_eq!(fixture.ledgers(), (2991..=3000).collect::<Vec<_>>());
    fixture.background.end().await;
}

#[tokio::test]
async fn a_deletion_missed_by_the_watch_is_found_by_the_next_sweep() {
    let fixture = Fixture::with(1..3).await;
    // Ledger 7 exists only on the bookie and was never in the metadata store, so the watch reports no
    // deletion.
    fixture.store.engine.turn().fence(LedgerId(7), &[1; 20]).unwrap();
    fixture.pass(2 * GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 2, 7]);
    fixture.pass(INTERVAL).await;
    assert_eq!(fixture.ledgers(), [1, 2]);
    fixture.background.end().await;
}

#[tokio::test]
async fn a_bookie_in_a_large_cluster_stops_listing_other_ledgers_and_still_finds_missed_deletions() {
    let fixture = Fixture::with(1..2).await;
    for ledger in 2..50_000 {
        fixture.metadata.put(&ledger_path(LedgerId(ledger)), Bytes::new(), Expect::Any).await.unwrap();
    }
    // The last of these ledgers has no metadata.
    for ledger in [10_001, 20_001, 30_001, 40_001, 50_001] {
        fixture.store.engine.turn().fence(LedgerId(ledger), &[1; 20]).unwrap();
    }
    fixture.pass(2 * GRACE).await;
    fixture.store.engine.turn().fence(LedgerId(60_001), &[1; 20]).unwrap();
    fixture.metadata.listings.store(0, Ordering::Relaxed);
    fixture.pass(INTERVAL + GRACE).await;
    assert_eq!(fixture.ledgers(), [1, 10_001, 20_001, 30_001, 40_001]);
    // The sweep lists two folders of ledgers, and the restore check lists the bookies.
    assert_eq!(fixture.metadata.listings.load(Ordering::Relaxed), 3);
    fixture.background.end().await;
}
