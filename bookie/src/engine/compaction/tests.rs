//! Tests that compaction reclaims disk space within a minute after the data is deleted.

use std::time::Duration;

use magnetar_common::clock::{Clock, ManualClock};
use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_proto_base::ids::LedgerId;

use super::*;
use crate::engine::background::Background;
use crate::testing::{BODY_BYTES, JOURNAL, LEDGERS, Store, content, files, log_bytes};

const LEDGERS_STORED: u64 = 40;
const ENTRIES: u64 = 60;
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

fn empty(memory: &MemoryStorage) -> (Arc<dyn Storage>, Store) {
    let storage: Arc<dyn Storage> = Arc::new(memory.clone());
    for dir in [JOURNAL, LEDGERS] {
        storage.create_dir_all(dir.as_ref()).unwrap();
    }
    let store = Store::open(&storage);
    (storage, store)
}

struct Fixture {
    storage: Arc<dyn Storage>,
    store: Store,
    clock: Arc<ManualClock>,
    freed: Arc<Notify>,
    background: Background,
}

impl Fixture {
    /// Creates six entry logs, each with ten entries of every ledger.
    fn new(bytes_per_second: u64) -> Fixture {
        Fixture::on(&MemoryStorage::new(), bytes_per_second)
    }

    fn on(memory: &MemoryStorage, bytes_per_second: u64) -> Fixture {
        let (storage, store) = empty(memory);
        for log in 0..6 {
            for ledger in 0..LEDGERS_STORED {
                store.add(ledger, log * ENTRIES / 6..(log + 1) * ENTRIES / 6);
            }
            store.flush();
        }
        Fixture::over(
            storage,
            store,
            Settings { live_ratio: 0.8, bytes_per_second, small_bytes: 0, sweep_interval: SWEEP_INTERVAL },
        )
    }

    fn over(storage: Arc<dyn Storage>, store: Store, settings: Settings) -> Fixture {
        let clock = ManualClock::new();
        let freed = Arc::new(Notify::new());
        let mut background = Background::new();
        let compactor = Compactor {
            engine: store.engine.clone(),
            clock: clock.clone(),
            settings,
            freed: freed.clone(),
            stop: background.stop(),
        };
        background.spawn(compactor.run());
        Fixture { storage, store, clock, freed, background }
    }

    /// Lets the compactor run briefly, until it waits for the clock.
    async fn step(&self) {
        for _ in 0..10 {
            tokio::task::yield_now().await;
            while self.clock.sleepers() == 0 {
                tokio::task::yield_now().await;
            }
        }
        self.clock.advance(Duration::from_millis(100));
    }

    fn forget(&self, ledgers: std::ops::Range<u64>) {
        self.store.engine.forget(&ledgers.map(LedgerId).collect::<Vec<_>>(), 1);
        self.freed.notify_one();
    }
}

fn live_bytes(ledgers: u64) -> u64 {
    ledgers * ENTRIES * BODY_BYTES as u64
}

#[tokio::test]
async fn space_of_deleted_ledgers_comes_back_within_seconds_and_never_more_than_that() {
    let fixture = Fixture::new(1 << 20);
    let all = log_bytes(&fixture.storage);
    assert!(all >= live_bytes(LEDGERS_STORED));
    // A small amount of dead space does not trigger a rewrite.
    fixture.forget(0..4);
    for _ in 0..200 {
        fixture.step().await;
    }
    assert_eq!(log_bytes(&fixture.storage), all);

    fixture.forget(4..36);
    let begun = fixture.clock.now();
    while log_bytes(&fixture.storage) > live_bytes(4) * 5 / 4 {
        fixture.step().await;
        assert!(log_bytes(&fixture.storage) >= live_bytes(4));
        for ledger in 36..40 {
            fixture.store.holds(ledger, [0, 31, 59]);
        }
        let took = fixture.clock.now() - begun;
        assert!(took < Duration::from_secs(30), "still {} bytes", log_bytes(&fixture.storage));
    }
    fixture.forget(36..40);
    while log_bytes(&fixture.storage) > 0 {
        fixture.step().await;
        assert!(fixture.clock.now() - begun < Duration::from_secs(60));
    }
    fixture.background.end().await;
}

#[tokio::test]
async fn half_empty_logs_are_rewritten_only_after_the_last_move_of_a_rebalance() {
    let fixture = Fixture::new(1 << 30);
    let all = log_bytes(&fixture.storage);
    fixture.forget(0..20);
    for _ in 0..300 {
        *fixture.store.engine.last_move() = Some(fixture.clock.now());
        fixture.step().await;
    }
    assert_eq!(log_bytes(&fixture.storage), all);
    while log_bytes(&fixture.storage) > live_bytes(20) * 5 / 4 {
        fixture.step().await;
        assert!(fixture.clock.now() < Duration::from_secs(90), "still {} bytes", log_bytes(&fixture.storage));
    }
    fixture.background.end().await;
}

/// Compaction must reclaim space even if the disk has less free space than the usual safety margin.
#[tokio::test]
async fn compaction_reclaims_space_on_a_nearly_full_disk() {
    let memory = MemoryStorage::new();
    let fixture = Fixture::on(&memory, 1 << 30);
    memory.set_free(2 * live_bytes(2));
    fixture.forget(2..LEDGERS_STORED);
    while log_bytes(&fixture.storage) > live_bytes(2) * 5 / 4 {
        fixture.step().await;
        assert!(fixture.clock.now() < Duration::from_secs(60), "still {} bytes", log_bytes(&fixture.storage));
    }
    for ledger in 0..2 {
        fixture.store.holds(ledger, 0..ENTRIES);
    }
    fixture.background.end().await;
}

#[tokio::test]
async fn copying_keeps_to_its_rate() {
    let fixture = Fixture::new(20_000);
    fixture.forget(0..20);
    let begun = fixture.clock.now();
    let live = live_bytes(20);
    while log_bytes(&fixture.storage) > live * 5 / 4 {
        fixture.step().await;
    }
    let took = fixture.clock.now() - begun;
    let least = Duration::from_secs(live / 20_000);
    assert!(took >= least && took < least * 5 / 4, "{live} bytes took {took:?}");
    fixture.background.end().await;
}

#[tokio::test]
async fn an_unreadable_log_does_not_keep_the_others_from_being_rewritten() {
    let fixture = Fixture::new(1 << 30);
    let path = files(&fixture.storage, LEDGERS, ".elog").remove(2);
    let whole = content(&fixture.storage, &path);
    let at = whole.windows(16).position(|bytes| bytes == b"payload of 39:25").unwrap();
    let file = fixture.storage.open(&path).unwrap();
    file.write_all_at(&[whole[at] ^ 1], at as u64).unwrap();
    fixture.forget(0..38);
    let least = whole.len() as u64 + live_bytes(2) * 5 / 6;
    while log_bytes(&fixture.storage) > least * 5 / 4 {
        fixture.step().await;
    }
    assert_eq!(content(&fixture.storage, &path).len(), whole.len());
    fixture.store.holds(39, (0..ENTRIES).filter(|entry| *entry != 25));
    fixture.background.end().await;
}

#[tokio::test]
async fn small_logs_are_merged_though_everything_in_them_lives_and_large_ones_are_left_alone() {
    let (storage, store) = empty(&MemoryStorage::new());
    store.add(1, 0..200);
    store.flush();
    let settings = Settings {
        live_ratio: 0.8,
        bytes_per_second: 50_000,
        small_bytes: 150_000,
        sweep_interval: SWEEP_INTERVAL,
    };
    let fixture = Fixture::over(storage, store, settings);
    let large = files(&fixture.storage, LEDGERS, ".elog").remove(0);
    for flush in 0..40 {
        fixture.store.add(2 + flush % 3, flush * 5..flush * 5 + 5);
        fixture.store.flush();
        fixture.step().await;
    }
    let logs = || files(&fixture.storage, LEDGERS, ".elog");
    let begun = fixture.clock.now();
    // There are 40 small logs of 5 kB each. Merged logs fall into the next size class, where there are fewer
    // than eight.
    while logs().len() > 1 + 5 + 7 {
        fixture.step().await;
    }
    assert!(fixture.clock.now() - begun < Duration::from_secs(60));
    assert!(logs().contains(&large));
    for flush in 0..40 {
        fixture.store.holds(2 + flush % 3, flush * 5..flush * 5 + 5);
    }
    fixture.background.end().await;
    fixture.store.engine.abandon();
    let again = Store::open(&fixture.storage);
    for flush in 0..40 {
        again.holds(2 + flush % 3, flush * 5..flush * 5 + 5);
    }
}

#[tokio::test]
async fn short_runs_are_merged_only_after_the_sweep_interval() {
    let (storage, store) = empty(&MemoryStorage::new());
    for entry in 0..6 {
        store.add(1, [entry]);
        store.flush();
    }
    let fixture = Fixture::over(
        storage,
        store,
        Settings {
            live_ratio: 0.8,
            bytes_per_second: 1 << 30,
            small_bytes: 0,
            sweep_interval: SWEEP_INTERVAL,
        },
    );
    let runs = || fixture.store.engine.ledger_summary(LedgerId(1)).unwrap().runs;
    for _ in 0..300 {
        fixture.step().await;
    }
    assert_eq!(runs(), 6);
    fixture.clock.advance(SWEEP_INTERVAL);
    while runs() > 1 {
        fixture.step().await;
        assert!(fixture.clock.now() < 2 * SWEEP_INTERVAL);
    }
    fixture.store.holds(1, 0..6);
    fixture.background.end().await;
}

#[test]
fn small_logs_are_merged_once_a_size_class_has_enough() {
    const KIB: u64 = 1 << 10;
    let few = |from: u64, count: u64, live: u64| (from..from + count).map(move |log| space(log, 1, live, 0));
    let chosen = |spaces: Vec<LogSpace>, free_bytes| small(spaces, 1 << 20, free_bytes);
    assert_eq!(chosen(few(1, 7, 10 * KIB).collect(), 1 << 30), [0; 0]);
    assert_eq!(chosen(few(1, 20, 2 << 20).collect(), 1 << 30), [0; 0], "large logs are not merged");
    let mixed: Vec<_> = few(1, 7, 10 * KIB).chain(few(20, 9, 200 * KIB)).chain(few(9, 1, 11 * KIB)).collect();
    assert_eq!(chosen(mixed.clone(), 1 << 30), [1, 2, 3, 4, 5, 6, 7, 9], "the smallest size first");
    assert_eq!(chosen(mixed[7..16].to_vec(), 1 << 30), (20..29).collect::<Vec<_>>());
    assert_eq!(chosen(mixed, 30 * KIB), [0; 0], "logs are not merged if too few fit in the free space");
    assert_eq!(chosen(few(1, 1000, 10 * KIB).collect(), 1 << 30).len(), 256);
}

fn space(log: u64, age: u64, live: u64, dead: u64) -> LogSpace {
    LogSpace { log, age, live, dead }
}

#[test]
fn logs_that_free_most_per_byte_copied_are_chosen_first() {
    const MIB: u64 = 1 << 20;
    let spaces = vec![
        space(1, 9, 90 * MIB, 10 * MIB),
        space(2, 8, 70 * MIB, 30 * MIB),
        space(3, 7, 10 * MIB, 90 * MIB),
        space(4, 6, 200 * MIB, 800 * MIB),
        space(5, 1, 10 * MIB, 0),
    ];
    let chosen = |free_bytes| sparse(spaces.clone(), 0.8, free_bytes);
    assert_eq!(chosen(1 << 40), [3, 4]);
    assert_eq!(chosen(100 * MIB), [3, 2]);
    assert_eq!(chosen(5 * MIB), [0; 0]);
    assert_eq!(sparse(spaces.clone(), 1.0, 190 * MIB), [3, 2, 1]);
    assert_eq!(sparse(vec![space(1, 1, 600 * MIB, 1000 * MIB)], 0.8, 1 << 40), [1]);
}
