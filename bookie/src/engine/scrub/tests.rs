use std::time::Duration;

use magnetar_common::clock::{Clock, ManualClock};
use magnetar_common::storage::{MemoryStorage, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::*;
use crate::engine::background::Background;
use crate::testing::{JOURNAL, LEDGERS, Store, content, files};

fn empty_storage() -> Arc<dyn Storage> {
    let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
    for dir in [JOURNAL, LEDGERS] {
        storage.create_dir_all(dir.as_ref()).unwrap();
    }
    storage
}

/// Flips a bit of `text` in the entry log that has it.
fn damage(storage: &Arc<dyn Storage>, text: &[u8]) {
    for path in files(storage, LEDGERS, ".elog") {
        let whole = content(storage, &path);
        if let Some(at) = whole.windows(text.len()).position(|bytes| bytes == text) {
            storage.open(&path).unwrap().write_all_at(&[whole[at] ^ 1], at as u64).unwrap();
        }
    }
}

#[tokio::test]
async fn a_pass_that_begins_at_a_newer_log_reaches_the_older_ones_afterwards() {
    let storage = empty_storage();
    let store = Store::open(&storage);
    for (ledger, entries) in [(1, 100), (2, 7)] {
        store.add(ledger, 0..entries);
        store.flush();
    }
    assert_eq!(store.engine.log_ids().len(), 2);
    damage(&storage, b"payload of 2:3");
    let clock = ManualClock::new();
    let mut background = Background::new();
    let engine = store.engine.clone();
    let stop = background.stop();
    let scrubber =
        Scrubber { engine, clock: clock.clone(), bytes_per_second: 1_000, start_percent: 50, stop };
    background.spawn(scrubber.run());
    let mut progress = Vec::new();
    while store.engine.findings.counts().scrub_passes == 0 {
        while clock.sleepers() == 0 {
            tokio::task::yield_now().await;
        }
        progress.push(store.engine.findings.counts());
        clock.advance(Duration::from_secs(1));
    }
    assert!(progress.iter().any(|counts| counts.damaged_entries == 1 && counts.scrubbed_entries < 100));
    assert_eq!(store.engine.findings.counts().scrubbed_entries, 107);
    background.end().await;
}

#[tokio::test]
async fn each_damaged_entry_is_found_and_named_once_at_the_allowed_rate() {
    let storage = empty_storage();
    let store = Store::open(&storage);
    for ledger in 1..=3 {
        store.add(ledger, 0..50);
    }
    store.flush();
    for text in [&b"payload of 2:13"[..], b"payload of 3:49", b"payload of 1:7"] {
        damage(&storage, text);
    }
    store.engine.forget(&[LedgerId(1)], 1);

    let clock = ManualClock::new();
    let mut background = Background::new();
    let engine = store.engine.clone();
    let stop = background.stop();
    let scrubber =
        Scrubber { engine, clock: clock.clone(), bytes_per_second: 20_000, start_percent: 0, stop };
    background.spawn(scrubber.run());
    while clock.sleepers() == 0 {
        tokio::task::yield_now().await;
    }
    clock.advance(INITIAL_DELAY);
    for pass in 1..=2 {
        while store.engine.findings.counts().scrub_passes < pass {
            while clock.sleepers() == 0 {
                tokio::task::yield_now().await;
            }
            clock.advance(Duration::from_millis(100));
        }
        if pass == 1 {
            let took = clock.now() - INITIAL_DELAY;
            assert!((4..7).contains(&took.as_secs()), "100 kB at 20 kB a second took {took:?}");
            clock.advance(PASS_INTERVAL);
        }
    }
    let damaged = [(LedgerId(2), EntryId(13), 1), (LedgerId(3), EntryId(49), 1)];
    assert_eq!(store.engine.bad_copies(10), damaged);
    let counts = store.engine.findings.counts();
    assert_eq!((counts.damaged_entries, counts.scrubbed_entries), (2, 200));
    background.end().await;
}
